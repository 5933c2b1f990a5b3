# nginx requests less than the recommended minimum, so its pods are resized in place after about two minutes.
#
#   kubectl apply -f examples/autoscaling/vertical.yaml
#   kubectl get vpa nginx-vertical --watch
#   kubectl get events --field-selector reason=InPlaceResizedByVPA
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nginx-vertical
spec:
  replicas: 2
  selector:
    matchLabels:
      app: nginx-vertical
  template:
    metadata:
      labels:
        app: nginx-vertical
    spec:
      containers:
        - name: nginx
          image: nginx:1.21
          resources:
            requests:
              cpu: 5m
              memory: 32Mi
            limits:
              memory: 64Mi
---
apiVersion: autoscaling.k8s.io/v1
kind: VerticalPodAutoscaler
metadata:
  name: nginx-vertical
spec:
  targetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: nginx-vertical
  updatePolicy:
    updateMode: InPlaceOrRecreate
  resourcePolicy:
    containerPolicies:
      - containerName: "*"
        maxAllowed:
          cpu: "1"
          memory: 512Mi
