# A web server with resource limits and an AppArmor profile, whose image must be pulled.
apiVersion: apps/v1
kind: Deployment
metadata: {name: pulled}
spec:
  selector: {matchLabels: {app: pulled}}
  template:
    metadata: {labels: {app: pulled}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: httpd
          image: busybox:1
          command: [httpd, -f, -h, /etc]
          resources: {requests: {cpu: 500m}, limits: {cpu: 1500m, memory: 128Mi}}
          securityContext: {appArmorProfile: {type: Localhost, localhostProfile: verify}}
          readinessProbe: {httpGet: {path: /hostname, port: 80}, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: pulled}
spec:
  type: NodePort
  selector: {app: pulled}
  ports: [{port: 80, nodePort: 30080}]
