# One object of each kind that `describe` has a layout for, with most optional fields set.
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  annotations:
    short: value
    several-lines: "one\ntwo\n"
    long: x123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890123456789012345678901234567890
data: {index.html: "hello\n\tworld\n"}
binaryData: {blob: AAECAw==}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {password: hunter2}
---
apiVersion: v1
kind: Pod
metadata:
  name: rich
  labels: {app: rich, tier: test}
  annotations: {kubectl.kubernetes.io/default-container: main}
spec:
  nodeName: agent-1
  terminationGracePeriodSeconds: 0
  nodeSelector: {kubernetes.io/os: linux}
  readinessGates: [{conditionType: example.com/gate}]
  tolerations: [{key: a, value: b, effect: NoSchedule}, {key: c, operator: Exists}]
  topologySpreadConstraints:
    - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: rich}}}
  initContainers:
    - {name: init, image: "tiny:1", command: [echo, initialized]}
  containers:
    - name: side
      image: tiny:1
      command: [sh, -c]
      args: ["printf '\\033[31mred\\033[0m \\033]0;title\\007 \\377\\n'\nexec nc -ll -p 7000 -e cat"]
      ports: [{name: echo, containerPort: 7000}]
    - name: main
      image: tiny:1
      command: [sh, -c, "seq 15; exec httpd -f -p 8080 -h /www"]
      ports: [{name: http, containerPort: 8080}, {containerPort: 53, protocol: UDP}]
      resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 128Mi}}
      livenessProbe: {httpGet: {path: /index.html, port: http}, periodSeconds: 3600, initialDelaySeconds: 3600}
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 3600, initialDelaySeconds: 3600}
      envFrom: [{secretRef: {name: password}, prefix: S_}, {configMapRef: {name: absent, optional: true}}]
      env:
        - {name: PLAIN, value: "one\ntwo"}
        - {name: EMPTY}
        - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: TIER, valueFrom: {fieldRef: {fieldPath: "metadata.labels['tier']"}}}
        - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
        - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
        - {name: PASSWORD, valueFrom: {secretKeyRef: {name: password, key: password}}}
        - {name: PAGE, valueFrom: {configMapKeyRef: {name: settings, key: index.html}}}
      volumeMounts: [{name: pages, mountPath: /www, readOnly: true}, {name: scratch, mountPath: /scratch, subPath: part}]
  volumes:
    - {name: pages, configMap: {name: settings}}
    - {name: scratch, emptyDir: {sizeLimit: 1Gi}}
    - {name: secret, secret: {secretName: password}}
    - {name: host, hostPath: {path: /tmp, type: Directory}}
    - {name: info, downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
    - {name: both, projected: {sources: [{secret: {name: password}}, {configMap: {name: settings}}]}}
---
# Named like a node. It fails once, so that it has a previous log.
apiVersion: v1
kind: Pod
metadata: {name: agent-1}
spec:
  nodeName: server-1
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: tiny:1
      command: [sh, -c, "if [ -e /tmp/ran ]; then echo second; exec sleep 3600; fi; touch /tmp/ran; echo first; exit 3"]
      volumeMounts: [{name: tmp, mountPath: /tmp}]
  volumes: [{name: tmp, emptyDir: {}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}, matchExpressions: [{key: tier, operator: NotIn, values: [b, a]}]}
  template:
    metadata: {labels: {app: web}, annotations: {note: text}}
    spec:
      nodeSelector: {kubernetes.io/hostname: agent-1}
      terminationGracePeriodSeconds: 0
      containers:
        - name: web
          image: tiny:1
          command: [sh, -c, "echo serving; exec httpd -f -p 8080 -h /www"]
          ports: [{name: http, containerPort: 8080}]
          volumeMounts: [{name: pages, mountPath: /www}]
      volumes: [{name: pages, configMap: {name: settings}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{name: web, port: 80, targetPort: http}, {name: other, port: 81}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: daemon}
spec:
  selector: {matchLabels: {app: daemon}}
  template:
    metadata: {labels: {app: daemon}}
    spec:
      nodeSelector: {kubernetes.io/hostname: agent-1}
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: "tiny:1", command: [sleep, "3600"]}]
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: lone}
spec:
  selector: {matchLabels: {app: lone}}
  template:
    metadata: {labels: {app: lone}}
    spec:
      nodeName: server-1
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: "tiny:1", command: [sleep, "3600"]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  replicas: 0
  serviceName: database
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      serviceAccountName: default
      containers:
        - name: main
          image: tiny:1
          startupProbe: {exec: {command: [test, -e, /data]}}
          livenessProbe: {grpc: {port: 9000}}
      volumes:
        - {name: shared, persistentVolumeClaim: {claimName: data}}
        - {name: nfs, nfs: {server: files, path: /export}}
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  completions: 1
  completionMode: Indexed
  activeDeadlineSeconds: 600
  template:
    spec: {nodeName: server-1, restartPolicy: Never, containers: [{name: main, image: "tiny:1", command: [echo, done]}]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: 0 3 * * *
  suspend: true
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: "tiny:1"}]}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Namespace
metadata: {name: limited}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: quota, namespace: limited}
spec: {hard: {pods: "5", requests.memory: 1Gi}}
---
apiVersion: v1
kind: LimitRange
metadata: {name: limits, namespace: limited}
spec: {limits: [{type: Container, min: {cpu: 10m}, max: {cpu: "1"}}]}
---
# kubectl prints this kind in the generic form.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: generic, labels: {a: b}, finalizers: [example.com/keep]}
handler: runc
scheduling: {nodeSelector: {dry-run: a, example.com/key: b}, tolerations: [{key: a, operator: Exists}]}
