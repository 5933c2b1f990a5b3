# A web server that spends CPU time on each request to /cgi-bin/work, with a HorizontalPodAutoscaler. load.yaml sends such requests.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
    spec:
      # One pod for each node. Without this, pods share nodes until their requests fill them.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: web
      containers:
        - name: web
          image: busybox:1.36
          command:
            - sh
            - -ec
            - |
              mkdir -p /www/cgi-bin
              echo ok > /www/index.html
              printf '#!/bin/sh\nseq 200000 | md5sum > /dev/null\necho\necho ok\n' > /www/cgi-bin/work
              chmod +x /www/cgi-bin/work
              trap 'exit 0' TERM
              httpd -f -h /www &
              wait
          resources:
            requests:
              cpu: 50m
          readinessProbe:
            httpGet:
              port: 80
            periodSeconds: 1
          # Keeps serving until every node has removed the pod from the Service.
          lifecycle:
            preStop:
              sleep:
                seconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector:
    app: web
  ports:
    - port: 80
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web
spec:
  minAvailable: 1
  selector:
    matchLabels:
      app: web
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: web
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: web
  minReplicas: 2
  maxReplicas: 4
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 60
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 30
