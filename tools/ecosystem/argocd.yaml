# Argo CD's application controller and repository server, and a Git server with an empty repository.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: applications.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: Application, plural: applications}
  versions:
    - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: appprojects.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: AppProject, plural: appprojects}
  versions:
    - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: argocd}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: argocd, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cm, labels: {app.kubernetes.io/part-of: argocd}}
---
apiVersion: v1
kind: Secret
metadata: {name: argocd-secret, labels: {app.kubernetes.io/part-of: argocd}}
stringData: {server.secretkey: unused}
---
apiVersion: v1
kind: Pod
metadata: {name: argocd}
spec:
  serviceAccountName: argocd
  containers:
    - {name: redis, image: "ecosystem:1", command: [redis-server, --save, ""]}
    - name: repo-server
      image: ecosystem:1
      command: [argocd, "--redis=127.0.0.1:6379"]
      env: [{name: ARGOCD_BINARY_NAME, value: argocd-repo-server}, {name: ARGOCD_GPG_ENABLED, value: "false"}]
      readinessProbe: {tcpSocket: {port: 8081}, periodSeconds: 1}
    - name: controller
      image: ecosystem:1
      command: [argocd, "--redis=127.0.0.1:6379", "--repo-server=127.0.0.1:8081"]
      env: [{name: ARGOCD_BINARY_NAME, value: argocd-application-controller}]
---
apiVersion: v1
kind: Pod
metadata: {name: git, labels: {app: git}}
spec:
  containers:
    - name: git
      image: ecosystem:1
      command: [sh, -ec, "git init --initial-branch=main /srv/app; exec git daemon --export-all --base-path=/srv"]
      readinessProbe: {exec: {command: [git, ls-remote, "git://127.0.0.1/app"]}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: git}
spec: {selector: {app: git}, ports: [{port: 9418}]}
---
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec: {sourceRepos: ["*"], destinations: [{server: "*", namespace: default}]}
---
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: app}
spec:
  project: default
  source: {repoURL: "git://git.default.svc/app", targetRevision: main, path: .}
  destination: {server: "https://kubernetes.default.svc", namespace: default}
  syncPolicy: {automated: {prune: true, selfHeal: true}}
