# A web server that is installed on the nodes, without an image. Needs `kontiki up --enable-process-runtime` and /usr/bin/python3.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: process
handler: process
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: site
data:
  index.html: |
    Hello from a plain process
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: site
spec:
  replicas: 2
  selector:
    matchLabels:
      app: site
  template:
    metadata:
      labels:
        app: site
    spec:
      runtimeClassName: process
      # As PID 1, Python ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: none # The API requires a value. Nothing is pulled.
          command: [/usr/bin/python3, -u, -m, http.server, "8080", --directory, /srv/site]
          securityContext:
            runAsUser: 65534
            readOnlyRootFilesystem: true
          readinessProbe:
            httpGet: {path: /, port: 8080}
            periodSeconds: 2
          resources:
            limits:
              memory: 64Mi
          volumeMounts:
            - {name: site, mountPath: /srv/site}
      volumes:
        - name: site
          configMap: {name: site}
---
apiVersion: v1
kind: Service
metadata:
  name: site
spec:
  selector:
    app: site
  ports:
    - port: 80
      targetPort: 8080
