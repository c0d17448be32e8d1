# Traefik with a sidecar. The comments mark what the mesh needs. docs/guides/kubernetes/ingress.md has the commands.
apiVersion: v1
kind: Namespace
metadata:
  name: ingress
  # Traefik gets a sidecar, and with it the identity `traefik.ingress`.
  labels: { outrigger.dev/inject: enabled }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: traefik, namespace: ingress }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: traefik }
rules:
  - { apiGroups: [""], resources: [services, secrets, nodes], verbs: [get, list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: traefik }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik }
subjects: [{ kind: ServiceAccount, name: traefik, namespace: ingress }]
---
apiVersion: v1
kind: Service
metadata: { name: traefik, namespace: ingress }
spec:
  type: NodePort
  selector: { app: traefik }
  ports: [{ port: 80, targetPort: web, nodePort: 30080 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: traefik, namespace: ingress }
spec:
  selector:
    matchLabels: { app: traefik }
  template:
    metadata:
      labels: { app: traefik }
      annotations:
        # Visitors reach this port directly. Traefik sees their addresses, and can terminate their TLS.
        outrigger.dev/skip-inbound: "8000"
    spec:
      serviceAccountName: traefik
      containers:
        - name: traefik
          image: traefik:v3.7
          args:
            - --entrypoints.web.address=:8000
            - --ping=true
            - --global.checknewversion=false
            # Traefik calls the ClusterIP, so that its sidecar applies the HTTPRoutes and chooses the pod.
            - --providers.kubernetesingress.nativelbbydefault=true
          ports: [{ name: web, containerPort: 8000 }]
          readinessProbe:
            httpGet: { path: /ping, port: 8080 }
            periodSeconds: 2
