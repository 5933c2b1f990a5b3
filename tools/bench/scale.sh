#!/usr/bin/env bash
# Starts a control plane in private network namespaces and runs scale_load against it: see docs/scaling.md. Needs root.
# usage: [NODES=500] [PODS=] [SERVERS=3] [PEER=kubernetes] tools/bench/scale.sh KONTIKI SCALE_LOAD [FLAGS OF SCALE_LOAD]
set -euo pipefail
tools=$(cd "$(dirname "$0")/.." && pwd)
fail() { echo "$*" >&2; exit 1; }
[ $# -ge 2 ] || fail "usage: $0 KONTIKI SCALE_LOAD [FLAGS OF SCALE_LOAD]"
servers=${SERVERS:-3} system=${PEER:-kontiki}
[[ $servers = [135] ]] || fail "SERVERS must be 1, 3 or 5"
[[ ${PEER:-kubernetes} = kubernetes ]] || fail "PEER must be kubernetes, or empty for Kontiki"
[ "$(id -u)" = 0 ] || fail "the scale test needs root, for its network namespaces"

# Downloads come first, because the namespaces have no route to the outside.
if [ -z "${SCALE_ISOLATED:-}" ]; then
  if [ "$system" = kubernetes ]; then
    command -v openssl >/dev/null || fail "PEER=kubernetes needs openssl"
    if [ -z "${KUBERNETES:-}" ]; then
      for program in kube-apiserver kube-controller-manager kube-scheduler; do
        KUBERNETES=$("$tools/conda-forge.sh" $program kubernetes-server-1.34.3-h6950dcc_0 \
          631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907)
      done
    fi
    ETCD=${ETCD:-$(command -v etcd || echo "$("$tools/test-files.sh")/tools/usr/bin/etcd")}
    export KUBERNETES ETCD
  fi
  SCALE_ISOLATED=1 exec unshare --net --mount "$0" "$@"
fi

kontiki=$1 scale_load=$2
shift 2
work=$(mktemp -d)
pids=() flags=(--nodes "${NODES:-500}")
[ -z "${PODS:-}" ] || flags+=(--pods "$PODS")
# Capacity for 32,768 nodes.
pod_cidr=10.128.0.0/9
finish() {
  local status=$? pid
  set +e
  # An instrumented binary writes its profile only when it exits normally.
  if [ -n "${LLVM_PROFILE_FILE:-}" ]; then
    for pid in "${pids[@]}"; do kill "$pid" && timeout 60 tail --pid="$pid" -f /dev/null; done
  fi
  [ ${#pids[@]} -eq 0 ] || kill -9 "${pids[@]}" 2>/dev/null
  umount "$work"/net-* 2>/dev/null
  [ -z "${LOGS:-}" ] || { mkdir -p "$LOGS" && cp "$work"/*.log "$LOGS"; }
  [ $status = 0 ] || tail -n 5 "$work"/*.log >&2
  rm -rf "$work"
}
trap finish EXIT
ulimit -n "$(ulimit -Hn)"

# Each server has a network namespace and the address 192.0.2.N, because all must listen on the same port.
ip link set lo up
ip link add lan address 02:00:00:00:00:fe up type bridge
ip address add 192.0.2.254/24 dev lan
for n in $(seq "$servers"); do
  touch "$work/net-$n"
  unshare --net="$work/net-$n" ip link set lo up
  ip link add "port$n" up master lan type veth peer name eth0 netns "$work/net-$n"
  nsenter --net="$work/net-$n" sh -ec "ip address add 192.0.2.$n/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.254"
  flags+=(--server "https://192.0.2.$n:6443")
done

# start NAME N COMMAND...: runs a process on server N. $work/pids-N lists that server's processes.
start() {
  nsenter --net="$work/net-$2" "${@:3}" >"$work/$1-$2.log" 2>&1 &
  pids+=($!) flags+=(--process "$1-$2=$!")
  echo $! >>"$work/pids-$2"
  disown
}

# await DESCRIPTION COMMAND...: retries the command for two minutes, while all processes are running.
await() {
  local deadline=$((SECONDS + 120)) pid
  until "${@:2}" >/dev/null 2>&1; do
    for pid in "${pids[@]}"; do [ -e "/proc/$pid" ] || fail "a process exited before $1"; done
    [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1"
    sleep 0.2
  done
}

has_all_voters() { [ "$("$kontiki" member list --kubeconfig "$work/admin.kubeconfig" | grep -cE ' (leader|follower) ')" = "$servers" ]; }

# Each start function writes $work/admin.kubeconfig and sets `leader`, a command that prints the number of the Raft leader.
start_kontiki() {
  local n role
  # Not a flag, which a baseline of 0.2.0 would refuse.
  export KONTIKI_QUOTA_BACKEND_BYTES=$((8 << 30))
  for n in $(seq "$servers"); do
    role=(--join https://192.0.2.1:6443 --token-file "$work/token" --write-kubeconfig "$work/server-$n.kubeconfig")
    [ "$n" != 1 ] || role=(--cluster-init --cluster-cidr "$pod_cidr" --write-kubeconfig "$work/admin.kubeconfig")
    start server "$n" "$kontiki" server --name "server-$n" --disable-agent --data-dir "$work/server-$n" \
      --advertise-address "192.0.2.$n" "${role[@]}"
    if [ "$n" = 1 ]; then
      await "the first server is ready" grep -q "The cluster is ready" "$work/server-1.log"
      "$kontiki" token create --role server --kubeconfig "$work/admin.kubeconfig" >"$work/token"
    fi
  done
  await "all servers are voters" has_all_voters
  for n in $(seq 2 "$servers"); do await "server $n is ready" "$kontiki" get namespaces --kubeconfig "$work/server-$n.kubeconfig"; done
  leader="'$kontiki' member list --kubeconfig '$work/admin.kubeconfig' | sed -n 's/^server-\([0-9]\) .* leader .*/\1/p'"
}

# shellcheck source=tools/bench/kubernetes.sh
. "$tools/bench/kubernetes.sh"

echo "starting $system, servers: $servers" >&2
"start_$system"
[ "$servers" = 1 ] ||
  flags+=(--fault "n=\$($leader) && kill -9 \$(cat '$work/pids-'\$n) && echo killed server-\$n, the leader")
"$scale_load" "$work/admin.kubeconfig" "${flags[@]}" "$@"
