# Two replicas of the built-in image on different nodes. A local cluster serves them at http://localhost:30080.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: demo
spec:
  replicas: 2
  selector:
    matchLabels: {app: demo}
  template:
    metadata:
      labels: {app: demo}
    spec:
      containers:
        - name: demo
          image: localhost/kontiki/demo:1
          readinessProbe:
            httpGet: {path: /, port: 8080}
            periodSeconds: 1
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: demo}
---
apiVersion: v1
kind: Service
metadata:
  name: demo
spec:
  type: NodePort
  selector: {app: demo}
  ports:
    - {port: 80, targetPort: 8080, nodePort: 30080}
