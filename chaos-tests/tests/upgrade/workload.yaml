apiVersion: v1
kind: Secret
metadata: {name: page}
stringData: {index.html: hello}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: page, secret: {secretName: page}}]
      containers:
        - name: web
          image: "tiny:1"
          command: [sh, -c, "echo started; exec httpd -f -p 80 -h /page"]
          volumeMounts: [{name: page, mountPath: /page}]
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80}]
