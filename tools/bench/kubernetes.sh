# The peer of the scale test: etcd and Kubernetes' control plane on each server. Sourced by tools/bench/scale.sh, whose
# functions and variables it uses.
# shellcheck shell=bash disable=SC2154,SC2034

# certificate NAME SUBJECT [FLAGS OF OPENSSL]: writes NAME.crt and NAME.key.
certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7 -subj "$2" \
    -keyout "$work/$1.key" -out "$work/$1.crt" "${@:3}" 2>>"$work/openssl.log"
}

leaf_certificate() { certificate "$@" -CA "$work/ca.crt" -CAkey "$work/ca.key" -addext basicConstraints=critical,CA:FALSE; }

# kubeconfig USER N: prints a kubeconfig for server N.
kubeconfig() {
  cat <<EOF
apiVersion: v1
kind: Config
clusters: [{name: scale, cluster: {server: "https://192.0.2.$2:6443", certificate-authority: "$work/ca.crt"}}]
users: [{name: scale, user: {client-certificate: "$work/$1.crt", client-key: "$work/$1.key"}}]
contexts: [{name: scale, context: {cluster: scale, user: scale}}]
current-context: scale
EOF
}

admin_get() {
  curl --silent --fail --max-time 5 --noproxy '*' --cacert "$work/ca.crt" --cert "$work/admin.crt" --key "$work/admin.key" \
    "https://192.0.2.$1:6443$2"
}

start_kubernetes() {
  local n program members='' addresses=IP:10.96.0.1
  # Kontiki's controllers and scheduler have no client-side rate limit, so the peer's is lifted.
  local client=(--kube-api-qps 5000 --kube-api-burst 5000 --secure-port 0)
  "$ETCD" --version | sed -n 1p >&2
  for n in $(seq "$servers"); do
    members+=,server-$n=http://192.0.2.$n:2380 addresses+=,IP:192.0.2.$n
  done
  certificate ca /CN=ca
  leaf_certificate apiserver /CN=kube-apiserver -addext "subjectAltName=$addresses"
  leaf_certificate admin /O=system:masters/CN=admin
  for program in controller-manager scheduler; do leaf_certificate $program /CN=system:kube-$program; done
  openssl ecparam -name prime256v1 -genkey -noout -out "$work/service-account.key"
  kubeconfig admin 1 >"$work/admin.kubeconfig"

  for n in $(seq "$servers"); do
    start etcd "$n" "$ETCD" --name "server-$n" --data-dir "$work/etcd-$n" --initial-cluster "${members#,}" \
      --listen-client-urls "http://192.0.2.$n:2379" --advertise-client-urls "http://192.0.2.$n:2379" \
      --listen-peer-urls "http://192.0.2.$n:2380" --initial-advertise-peer-urls "http://192.0.2.$n:2380" \
      --quota-backend-bytes 8589934592
    start apiserver "$n" "$KUBERNETES/kube-apiserver" --etcd-servers "http://192.0.2.$n:2379" --advertise-address "192.0.2.$n" \
      --client-ca-file "$work/ca.crt" --tls-cert-file "$work/apiserver.crt" --tls-private-key-file "$work/apiserver.key" \
      --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$work/service-account.key" \
      --service-account-signing-key-file "$work/service-account.key" --service-cluster-ip-range 10.96.0.0/16 \
      --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction
  done
  for n in $(seq "$servers"); do
    await "kube-apiserver $n is ready" admin_get "$n" /readyz
    for program in controller-manager scheduler; do kubeconfig $program "$n" >"$work/$program-$n.kubeconfig"; done
    start controller-manager "$n" "$KUBERNETES/kube-controller-manager" --kubeconfig "$work/controller-manager-$n.kubeconfig" \
      "${client[@]}" --use-service-account-credentials --service-account-private-key-file "$work/service-account.key" \
      --root-ca-file "$work/ca.crt" --cluster-signing-cert-file "$work/ca.crt" --cluster-signing-key-file "$work/ca.key" \
      --allocate-node-cidrs --cluster-cidr "$pod_cidr" --flex-volume-plugin-dir "$work/flexvolume"
    start scheduler "$n" "$KUBERNETES/kube-scheduler" --kubeconfig "$work/scheduler-$n.kubeconfig" "${client[@]}"
  done
  await "the controllers are running" admin_get 1 /api/v1/namespaces/default/serviceaccounts/default
  leader="for n in \$(seq $servers); do
    if curl --silent --noproxy '*' http://192.0.2.\$n:2379/metrics | grep -q '^etcd_server_is_leader 1'; then echo \$n; break; fi
  done"
}
