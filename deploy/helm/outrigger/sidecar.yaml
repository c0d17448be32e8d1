# What every injected pod gets. templates/injection.yaml reads this file, and `outrigger inject` is compiled with it. Both
# add the image, OUTRIGGER_JOIN, and what follows from the ports, probes and annotations of the pod.
# Quote strings that begin with a digit or a dash: `inject` also writes JSON.

# For each of the two containers in a `Burstable` pod.
resources:
  requests: { cpu: "10m", memory: "32Mi" }
# Their requests and limits in a `Guaranteed` pod. In a `BestEffort` pod, and in one with `spec.resources`, they get none.
guaranteed: { cpu: "250m", memory: "128Mi" }
# In a `Burstable` pod, they get each of those limits that all containers have. They get this one instead if a container has as
# much, so a LimitRange that admits the container admits it too.
large: { cpu: "1", memory: "512Mi" }

# The command of a sidecar that preserves the addresses of callers.
preserveSource: [/usr/lib/outrigger/setpriv, "--inh-caps=+net_raw", "--ambient-caps=+net_raw", /usr/bin/outrigger]

# After a power loss, some kubelets skip init containers and startup probes. So with capture, each container of the application gets
# this empty mount, and the sidecar this `postStart` hook. It makes the mount fail until the pod has its rules again.
gate: { name: outrigger-state, mountPath: /.outrigger, subPath: waits-for-capture, readOnly: true }
hold: { exec: { command: [/usr/bin/outrigger, run, "--hold-pod"] } }

# For the sidecar of a pod without capture, so that it does not report its rules as enforced.
withoutCapture: { name: OUTRIGGER_WITHOUT_CAPTURE, value: "true" }

# Absent without capture. With the agent of the node it is absent too, and the sidecar gets its options in `--ask-node`.
rules:
  name: outrigger-rules
  args: [iptables, apply, "--uid=53719", "--redirect-ssh", "--redirect-dns"]
  env:
    - { name: OUTRIGGER_POD_GATE, value: "true" }
  volumeMounts:
    - { name: outrigger-state, mountPath: /var/lib/outrigger }
  securityContext:
    runAsUser: 0
    runAsGroup: 0
    runAsNonRoot: false
    allowPrivilegeEscalation: false
    capabilities: { add: [NET_ADMIN, NET_RAW], drop: [ALL] }
    seccompProfile: { type: RuntimeDefault }
  terminationMessagePolicy: FallbackToLogsOnError

sidecar:
  name: outrigger
  args: [run]
  # A native sidecar: later containers wait for its startupProbe, and it is stopped when they have ended.
  restartPolicy: Always
  env:
    - { name: OUTRIGGER_KUBERNETES, value: pod }
    - { name: OUTRIGGER_POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
    - { name: OUTRIGGER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
    - { name: OUTRIGGER_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
    - { name: OUTRIGGER_NODE_ADDRESS, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
    # The first of these labels that the pod has becomes its tag `version`.
    - { name: OUTRIGGER_LABEL_VERSION, valueFrom: { fieldRef: { fieldPath: "metadata.labels['version']" } } }
    - { name: OUTRIGGER_LABEL_APP_VERSION, valueFrom: { fieldRef: { fieldPath: "metadata.labels['app.kubernetes.io/version']" } } }
    # The application shares the loopback addresses, but not this volume.
    - { name: OUTRIGGER_ADMIN, value: "unix:/var/lib/outrigger/admin.sock" }
    # The default is one for each core of the node.
    - { name: OUTRIGGER_WORKERS, value: "2" }
  ports:
    - { name: mesh-metrics, containerPort: 15020 }
  # Each period delays the pod. A restart does not help while the servers are away, so the sidecar gets ten minutes.
  startupProbe:
    httpGet: { path: /readyz, port: 15020 }
    periodSeconds: 1
    timeoutSeconds: 3
    failureThreshold: 600
  readinessProbe:
    httpGet: { path: /readyz, port: 15020 }
    periodSeconds: 1
    timeoutSeconds: 3
    failureThreshold: 5
  # Runs when the pod is deleted; SIGTERM only comes after the application has ended.
  lifecycle:
    preStop:
      exec: { command: [/usr/bin/outrigger, drain] }
  securityContext:
    # The calls of this user are not captured, and admission cannot see the user of an image. So it is one that no image has.
    runAsUser: 53719
    runAsGroup: 1337
    runAsNonRoot: true
    readOnlyRootFilesystem: true
    allowPrivilegeEscalation: false
    capabilities: { drop: [ALL] }
    seccompProfile: { type: RuntimeDefault }
  terminationMessagePolicy: FallbackToLogsOnError
  volumeMounts:
    - { name: outrigger-state, mountPath: /var/lib/outrigger }
    - { name: outrigger-identity, mountPath: /var/run/outrigger, readOnly: true }

volumes:
  - name: outrigger-state
    emptyDir: {}
  - name: outrigger-identity
    projected:
      # 0444: the files belong to root unless the pod has an fsGroup. Only the sidecar mounts them.
      defaultMode: 292
      sources:
        - serviceAccountToken: { path: token, audience: outrigger, expirationSeconds: 3600 }
        - configMap:
            name: outrigger-roots
            items: [{ key: roots.pem, path: roots.pem }]
