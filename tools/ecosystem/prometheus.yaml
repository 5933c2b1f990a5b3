# Prometheus with a job for each component in docs/observability.md. Debian's build has no Kubernetes service discovery.
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
  - {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
  - {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus}
data:
  prometheus.yaml: |
    global: {scrape_interval: 5s}
    scrape_configs:
      - job_name: apiserver
        <<: &server
          scheme: https
          authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
          tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
        static_configs: [{targets: ["kubernetes.default.svc:443"]}]
      - {<<: *server, job_name: kube-controller-manager, static_configs: [{targets: ["10.89.0.11:10257"]}]}
      - {<<: *server, job_name: kube-scheduler, static_configs: [{targets: ["10.89.0.11:10259"]}]}
      - job_name: etcd
        scheme: https
        tls_config: {ca_file: /store/store-ca.crt, cert_file: /store/store.pem, key_file: /store/store.pem}
        static_configs: [{targets: ["10.89.0.11:2379"]}]
      - job_name: kubelet
        <<: &node
          scheme: https
          authorization: *token
          # The node CA, which pods do not have, signs the kubelets' certificates.
          tls_config: {insecure_skip_verify: true}
          static_configs: [{targets: ["10.89.0.11:10250", "10.89.0.101:10250"]}]
      - {<<: *node, job_name: cadvisor, metrics_path: /metrics/cadvisor}
      - {<<: *node, job_name: probes, metrics_path: /metrics/probes}
      - {<<: *node, job_name: resource, metrics_path: /metrics/resource}
      - {job_name: kube-proxy, static_configs: [{targets: ["127.0.0.1:10249"]}]}
      - {job_name: kube-dns, static_configs: [{targets: ["kube-dns.kube-system.svc:9153"]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus}
spec:
  serviceAccountName: prometheus
  # The service proxy serves its metrics on the node's loopback.
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  volumes: [{name: config, configMap: {name: prometheus}}, {name: store, secret: {secretName: store}}]
  containers:
    - name: prometheus
      image: ecosystem:1
      command: [prometheus, --config.file=/config/prometheus.yaml]
      volumeMounts: [{name: config, mountPath: /config}, {name: store, mountPath: /store}]
