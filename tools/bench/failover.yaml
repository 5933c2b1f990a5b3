# For failover.sh: the server of failover_clients.py on every node. The clients run in these pods' network namespaces.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: process
handler: process
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: streams
spec:
  selector:
    matchLabels:
      app: streams
  template:
    metadata:
      labels:
        app: streams
    spec:
      runtimeClassName: process
      # As PID 1, Python ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
      containers:
        - name: server
          image: none
          command: [/usr/bin/python3, /opt/failover/failover_clients.py, serve, $(NODE)]
          env:
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          readinessProbe:
            tcpSocket: {port: 9001}
            periodSeconds: 1
---
apiVersion: v1
kind: Service
metadata:
  name: streams
spec:
  selector:
    app: streams
  ports:
    - {name: grpc, port: 9000}
    - {name: stream, port: 9001}
