# A second version of `api` gets a tenth of the requests, and all with `x-version: 2`. Needs the Gateway API's definitions.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: api }
spec:
  parentRefs: [{ group: "", kind: Service, name: api, port: 80 }]
  rules:
    - backendRefs:
        - { name: api, port: 80, weight: 90 }
        - { name: api-v2, port: 80, weight: 10 }
    - matches: [{ headers: [{ name: x-version, value: "2" }] }]
      backendRefs: [{ name: api-v2, port: 80 }]
---
apiVersion: v1
kind: Service
metadata: { name: api-v2 }
spec:
  selector: { app: api-v2 }
  ports: [{ port: 80, targetPort: http }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: api-v2 }
spec:
  selector:
    matchLabels: { app: api-v2 }
  template:
    metadata:
      labels: { app: api-v2 }
    spec:
      serviceAccountName: api
      containers:
        - name: api
          image: busybox:1.37
          command: [sh, -c, "echo hello from api-v2 >/tmp/index.html; trap exit TERM; httpd -f -p 8080 -h /tmp & wait"]
          ports: [{ name: http, containerPort: 8080 }]
          readinessProbe:
            httpGet: { path: /, port: http }
            periodSeconds: 2
