# Names are fixed, because sidecars find the servers by them. A cluster has one mesh.
apiVersion: v1
kind: Service
metadata:
  name: outrigger
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: outrigger }
spec:
  clusterIP: None
  # Servers must find each other to become ready.
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: outrigger }
  ports:
    - { name: join, port: 15012 }
    - { name: metrics, port: 15020 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: outrigger
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: outrigger }
spec:
  replicas: 3
  serviceName: outrigger
  # One server alone has no quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: outrigger }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: outrigger
        outrigger.dev/inject: disabled
    spec:
      serviceAccountName: outrigger
      # The Service would otherwise add variables that start with OUTRIGGER_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        fsGroup: 1337
        # Otherwise each start would open the keys to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Not topologySpreadConstraints: the scheduler ignores all of those on a node that lacks the label of one. And only
      # preferred, or a server would stay down where its volume or a small cluster leaves no choice.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $label, $weight := dict "kubernetes.io/hostname" 50 "topology.kubernetes.io/zone" 100 }}
            - weight: {{ $weight }}
              podAffinityTerm:
                topologyKey: {{ $label }}
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: outrigger }
            {{- end }}
      imagePullSecrets: {{ toJson .Values.servers.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.servers.nodeSelector }}
      tolerations: {{ toJson .Values.servers.tolerations }}
      {{- if ne (toString .Values.servers.priorityClassName) "none" }}
      priorityClassName: {{ .Values.servers.priorityClassName | default "outrigger-servers" | quote }}
      {{- end }}
      containers:
        - name: outrigger
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [run]
          env:
            - { name: OUTRIGGER_KUBERNETES, value: server }
            - { name: OUTRIGGER_POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: OUTRIGGER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: OUTRIGGER_ACCOUNT, valueFrom: { fieldRef: { fieldPath: spec.serviceAccountName } } }
            - { name: OUTRIGGER_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: OUTRIGGER_NODE_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: OUTRIGGER_JOIN, value: outrigger.{{ .Release.Namespace }}.svc }
            - { name: OUTRIGGER_TRUST_DOMAIN, value: {{ quote .Values.trustDomain }} }
            {{- if not (.Values.servers.settings).workers }}
            # The default is one for each core of the node, but no application calls through a server.
            - { name: OUTRIGGER_WORKERS, value: "1" }
            {{- end }}
            {{- with .Values.servers.settings }}
            # The kubelet turns `$$` into `$`.
            - { name: OUTRIGGER_SETTINGS, value: {{ toYaml . | replace "$" "$$" | toJson }} }
            {{- end }}
          ports:
            - { name: gossip, containerPort: 7946 }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
            - { name: store, containerPort: 7947 }
            - { name: join, containerPort: 15012 }
            - { name: metrics, containerPort: 15020 }
          # A new server has no listener while it waits for the others.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 1
            failureThreshold: 600
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ toJson .Values.servers.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/outrigger }
            - { name: identity, mountPath: /var/run/outrigger, readOnly: true }
      volumes:
        - name: identity
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: { path: token, audience: outrigger, expirationSeconds: 3600 }
              # The first server creates the roots.
              - configMap: { name: outrigger-roots, optional: true }
  volumeClaimTemplates:
    # The API server adds the version and the kind. Without them, Argo CD with server-side apply reports drift for ever.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote .Values.storage.size }} }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outrigger
  namespace: {{ .Release.Namespace }}
  labels: { app.kubernetes.io/name: outrigger }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: outrigger }
{{- if not .Values.servers.priorityClassName }}
---
# Not `system-cluster-critical`: some clusters, such as those of GKE, admit that only with a ResourceQuota for it.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: outrigger-servers
  labels: { app.kubernetes.io/name: outrigger }
value: 1000000
description: No pod with a sidecar can start without the servers of Outrigger.
{{- end }}
