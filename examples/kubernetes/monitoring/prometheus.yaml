# A Prometheus with a sidecar, and without a lasting volume. docs/guides/kubernetes/prometheus.md has the commands.
apiVersion: v1
kind: Namespace
metadata:
  name: monitoring
  # Prometheus needs a sidecar only to scrape applications that have one.
  labels: { outrigger.dev/inject: enabled }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: prometheus, namespace: monitoring }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: prometheus }
rules:
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: prometheus }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus }
subjects: [{ kind: ServiceAccount, name: prometheus, namespace: monitoring }]
---
apiVersion: v1
kind: Service
metadata: { name: prometheus, namespace: monitoring }
spec:
  selector: { app: prometheus }
  ports: [{ port: 9090 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: prometheus, namespace: monitoring }
spec:
  selector:
    matchLabels: { app: prometheus }
  template:
    metadata:
      labels: { app: prometheus }
    spec:
      serviceAccountName: prometheus
      containers:
        - name: prometheus
          image: prom/prometheus:latest
          imagePullPolicy: IfNotPresent
          args: [--config.file=/etc/prometheus/kubernetes.yaml, --storage.tsdb.path=/prometheus]
          readinessProbe:
            httpGet: { path: /-/ready, port: 9090 }
            periodSeconds: 2
          volumeMounts:
            - { name: configuration, mountPath: /etc/prometheus }
            - { name: data, mountPath: /prometheus }
      volumes:
        - { name: configuration, configMap: { name: prometheus } }
        - { name: data, emptyDir: {} }
