# A pod with everything that `kontiki uninstall` has to remove or to spare.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Mi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels: {app: web}
spec:
  containers:
    - name: nginx
      image: nginx:1.21
      ports: [{containerPort: 80, hostPort: 8080}]
      resources:
        requests: {cpu: 10m}
        limits: {cpu: 500m, memory: 512Mi}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: host, mountPath: /host, subPath: shared}
    # As PID 1, sleep ignores SIGTERM.
    - name: sleep
      image: nginx:1.21
      command: [sleep, "86400"]
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data}
    - name: host
      hostPath: {path: /srv/host}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {}
  ingress: [{ports: [{port: 80}]}]
