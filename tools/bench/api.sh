# The API against a kube-apiserver over etcd: sourced by tools/bench.sh, whose helpers it uses, after tools/bench/store.sh.
# KUBE_APISERVER is the peer's binary, else the one on the PATH, else conda-forge's (x86-64 only).
# Without one, the rows show only Kontiki. The peer's CPU time is that of kube-apiserver and etcd together; Kontiki's includes its
# store, scheduler and controllers. It is sampled around the timed requests only.
# WORKS names the workloads, as tools/load/src/bin/api_load/main.rs does. CROWDED names those that run next, on a server with the
# objects of a large cluster (tools/load/src/bin/api_load/crowd.rs); its first workload must create them.
api_works=${WORKS-create get patch list gzip watch $(echo pod-{create,get,patch,apply,list,table,metadata,watch} custom-{create,get,patch,list,watch})} api_port=26443
crowded_works=${CROWDED-$(echo crowd-{named,labelled,node,page,discovery,openapi-v3,openapi-v2}) create pod-create custom-create}

find_kube_apiserver() {
  kube_apiserver=${KUBE_APISERVER:-$(command -v kube-apiserver || [ "$(uname -m)" != x86_64 ] || "$here/tools/bench/peers.sh" kube-apiserver)}
  kube_version=$([ -z "$kube_apiserver" ] || "$kube_apiserver" --version | sed 's/Kubernetes //')
  kube_flags=()
  # Without reliable watch progress notifications (etcd 3.4.31, 3.5.13), kube-apiserver serves consistent lists from etcd instead of
  # its cache, and rejects watches unless WatchList is off.
  if [ -n "$kube_apiserver" ] && awk -F. '{exit !($2 == 4 && $3 < 31 || $2 == 5 && $3 < 13)}' <<<"$etcd_version"; then
    say "warning: etcd $etcd_version slows down kube-apiserver's lists; set ETCD to 3.5.13 or later for a fair comparison"
    kube_flags=(--feature-gates=WatchList=false)
  fi
}

# Starts the peer with the keys of the running local cluster, so that both accept the same users.
api_peer_up() {
  local pki=$work/state/bench/pki serving=$work/state/bench/nodes/server-1/server/pki/apiserver.pem began
  members=1
  rm -rf "$work/etcd0-of-1"
  start etcd 0; ready etcd
  began=$(now)
  "$kube_apiserver" --etcd-servers="$(ends etcd)" --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port=$api_port \
    --client-ca-file="$pki/ca.crt" --tls-cert-file="$serving" --tls-private-key-file="$serving" \
    --service-account-issuer=https://kubernetes.default.svc --service-account-key-file="$pki/service-account.pub" \
    --service-account-signing-key-file="$pki/service-account.key" --service-cluster-ip-range=10.96.0.0/16 \
    --authorization-mode=Node,RBAC --endpoint-reconciler-type=none "${kube_flags[@]}" >"$work/kube-apiserver.log" 2>&1 &
  pids[apiserver]=$!
  sed "s|server: .*|server: https://127.0.0.1:$api_port|" "$KUBECONFIG" >"$work/peer-kubeconfig"
  until kubectl --kubeconfig="$work/peer-kubeconfig" get --raw /readyz >/dev/null 2>&1; do
    [ $(($(now) - began)) -lt 120000 ] || { say "kube-apiserver does not start"; tail -5 "$work/kube-apiserver.log" >&2; exit 1; }
  done
}

# record SYSTEM FILE WORK COMMAND...: runs a load generator, and appends "rate p50 p99 CPU" to FILE, in ms and µs
record() {
  local output rate p50 p99 cpu servers=${pids[*]}
  [ "$1" = kube ] || servers=$(pgrep -f "kontiki server --config $work/")
  output=$(SERVER_PIDS=$servers "${@:4}" 2>"$work/load.log") || { say "$1, $3: $output $(cat "$work/load.log")"; exit 1; }
  read -r rate p50 p99 < <(sed -n "s|^$3: \([0-9]*\)/s, p50 \([^,]*\), p99 \([^,]*\),.*|\1 \2 \3|p" <<<"$output")
  read -r cpu < <(sed -n "s|^$3 server CPU: \([0-9.]*\) .*|\1|p" <<<"$output")
  echo "$rate $(milliseconds "$p50") $(milliseconds "$p99") $cpu" >>"$work/$2"
}
api_figure() { echo "$(figure "$1" "$2"), $(of "$1" "$2" 4) µs of CPU each"; }

# api_measure SYSTEM KUBECONFIG WORK STATE
api_measure() { record "$1" "$1-$4-$3" "$3" "$api_load" "$2" 64 "${DURATION:-3}" "$3"; }

# api_rounds STATE WORK...: alternates between Kontiki and the peer
api_rounds() {
  local round name
  for name in "${@:2}"; do
    say "API, $1: $name"
    for round in $(seq "$rounds"); do
      [ -z "$kube_apiserver" ] || api_measure kube "$work/peer-kubeconfig" "$name" "$1"
      api_measure own "$KUBECONFIG" "$name" "$1"
    done
  done
}
# Total resident memory of the peer's processes, in MB.
api_peer_resident() { echo $(($(resident_of "${pids[apiserver]}") + $(resident_of "${pids[etcd0]}"))); }

# Measures one running Kontiki server and the peer alternately.
api_bench() {
  find_kube_apiserver
  own_server_mb=$(resident server)
  if [ -n "$kube_apiserver" ]; then
    api_peer_up
    kube_mb=$(api_peer_resident)
  fi
  api_rounds empty $api_works
  api_rounds crowded $crowded_works
  own_crowded_mb=$(resident server)
  [ -z "$kube_apiserver" ] || { kube_crowded_mb=$(api_peer_resident); stop_all; }
}

# api_rows_of STATE WORK...
api_rows_of() {
  local name peer="" ratio=""
  for name in "${@:2}"; do
    if [ -n "$kube_apiserver" ]; then
      peer="kube-apiserver $kube_version over etcd $etcd_version: $(api_figure kube "$1-$name")"
      ratio=$(ratios kube "$1-$name" 4)
    fi
    echo "| API: $name, 64 clients, TLS, one server, $1; $api_client | $(api_figure own "$1-$name") | $peer | $ratio |"
  done
}

api_rows() {
  local together=${kube_apiserver:+kube-apiserver and etcd together: }
  api_rows_of empty $api_works
  api_rows_of crowded $crowded_works
  echo "| resident before the load, one server with store, scheduler and controllers | $own_server_mb MB | ${together:+$together$kube_mb MB} | |"
  echo "| resident after it | $own_crowded_mb MB | ${together:+$together$kube_crowded_mb MB} | |"
}
