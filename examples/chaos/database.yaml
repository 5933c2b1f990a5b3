# The workload of database-scenario.yaml: PostgreSQL on a volume, and a pod with psql on every node.
apiVersion: v1
kind: Secret
metadata:
  name: db
stringData:
  password: example
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: db-schema
data:
  schema.sql: |
    create table orders (id bigint primary key);
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  selector:
    matchLabels:
      app: db
  template:
    metadata:
      labels:
        app: db
    spec:
      containers:
        - name: db
          image: postgres:17
          env:
            - {name: PGDATA, value: /var/lib/postgresql/data/pg}
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef: {name: db, key: password}
          readinessProbe:
            tcpSocket: {port: 5432}
            periodSeconds: 1
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: schema, mountPath: /docker-entrypoint-initdb.d}
      volumes:
        - name: schema
          configMap: {name: db-schema}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
---
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  selector:
    app: db
  ports:
    - port: 5432
---
# A DaemonSet, so that one of its pods is on a node other than the victim.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: psql
spec:
  selector:
    matchLabels:
      app: psql
  template:
    metadata:
      labels:
        app: psql
    spec:
      # As PID 1, sleep ignores SIGTERM.
      terminationGracePeriodSeconds: 1
      containers:
        - name: psql
          image: postgres:17
          command: [sleep, infinity]
          env:
            - {name: PGHOST, value: db}
            - {name: PGUSER, value: postgres}
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef: {name: db, key: password}
