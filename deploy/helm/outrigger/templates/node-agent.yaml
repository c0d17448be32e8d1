{{- if include "outrigger.nodeAgent" . }}
{{- if ((lookup "v1" "Namespace" "" "outrigger-nodes").metadata).deletionTimestamp }}
  {{- fail "The earlier agents are still being removed. Run `kubectl wait --for=delete namespace/outrigger-nodes`, and try again." }}
{{- end }}
# Not the namespace of the servers: that can stay `restricted`, and whoever may start pods there gets no rights on the nodes.
apiVersion: v1
kind: Namespace
metadata:
  name: outrigger-nodes
  labels:
    app.kubernetes.io/name: outrigger-agent
    {{- range list "enforce" "audit" "warn" }}
    pod-security.kubernetes.io/{{ . }}: privileged
    {{- end }}
---
# Some clusters, such as those of GKE, admit the agent's priority only with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: outrigger-agent
  namespace: outrigger-nodes
  labels: { app.kubernetes.io/name: outrigger-agent }
spec:
  hard: { pods: "10k" }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical] }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: outrigger-agent
  namespace: outrigger-nodes
  labels: { app.kubernetes.io/name: outrigger-agent }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: outrigger-agent }
  # Only pods that are starting notice a missing agent.
  updateStrategy:
    rollingUpdate: { maxUnavailable: 25% }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: outrigger-agent
        outrigger.dev/inject: disabled
    spec:
      # It finds the pods among the processes, and asks nobody else.
      hostPID: true
      automountServiceAccountToken: false
      enableServiceLinks: false
      # It opens no port. This way it takes no pod's address, and knows the network that it must leave alone.
      hostNetwork: true
      # On a full node, the pods that wait for it must not keep it out.
      priorityClassName: system-node-critical
      tolerations: [{ operator: Exists }]
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.Values.nodeAgent.nodeSelector | default dict) | toJson }}
      imagePullSecrets: {{ toJson (.Values.nodeAgent.imagePullSecrets | default list) }}
      terminationGracePeriodSeconds: 5
      containers:
        - name: agent
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [iptables, agent]
          resources: {{ toJson (.Values.nodeAgent.resources | default dict) }}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # To open a pod's network namespace, to enter it, and for the rules and their test.
            capabilities: { add: [SYS_PTRACE, SYS_ADMIN, NET_ADMIN, NET_RAW], drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
            # The usual profiles hide the processes of other containers.
            appArmorProfile: { type: Unconfined }
            seLinuxOptions: { type: spc_t, level: s0 }
          terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
