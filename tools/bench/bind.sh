# Create to bound, against kube-apiserver, etcd and kube-scheduler. Sourced by tools/bench.sh after tools/bench/api.sh.
# BIND_PODS (5,000) pods are scheduled on BIND_NODES (1,000) Node objects, in a new cluster for each round: see
# tools/load/src/bin/bind_load.rs. Kontiki's controllers run meanwhile, and the peer has none. KUBE_SCHEDULER overrides the fetched peer.
# shellcheck shell=bash disable=SC2154,SC2034
bind_nodes=${BIND_NODES:-1000} bind_pods=${BIND_PODS:-5000}

# bind_measure SYSTEM KUBECONFIG
bind_measure() { record "$1" "$1-bind" bind "$bind_load" "$2" "$bind_nodes" "$bind_pods"; }

bind_bench() {
  local round scheduler began
  find_kube_apiserver
  scheduler=${KUBE_SCHEDULER:-$("$here/tools/bench/peers.sh" kube-scheduler)}
  scheduler_version=$("$scheduler" --version | sed 's/Kubernetes //')
  for round in $(seq "$rounds"); do
    say "create to bound, round $round"
    "$kontiki" up --name bench --port 27443 --servers 1 --agents 0 >"$work/up.log"
    # The peer goes first, because it needs the keys of a running cluster, and Kontiki is idle only until it has nodes.
    api_peer_up
    # Kontiki's scheduler has no client-side rate limit, so the peer's is lifted.
    "$scheduler" --kubeconfig "$work/peer-kubeconfig" --kube-api-qps 5000 --kube-api-burst 5000 --secure-port 0 \
      >"$work/kube-scheduler.log" 2>&1 &
    pids[scheduler]=$! began=$SECONDS
    until grep -qi 'successfully acquired lease' "$work/kube-scheduler.log"; do
      [ $((SECONDS - began)) -lt 120 ] || { say "kube-scheduler does not start"; tail -5 "$work/kube-scheduler.log" >&2; exit 1; }
      sleep 0.2
    done
    bind_measure kube "$work/peer-kubeconfig"
    stop_all
    bind_measure own "$KUBECONFIG"
    "$kontiki" down --name bench >/dev/null
  done
}

bind_rows() {
  echo "| create to bound, $bind_pods pods on $bind_nodes nodes, hyper | $(api_figure own bind) |" \
    "kube-scheduler $scheduler_version, kube-apiserver $kube_version, etcd $etcd_version: $(api_figure kube bind) | $(ratios kube bind 4) |"
}
