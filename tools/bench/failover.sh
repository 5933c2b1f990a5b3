#!/usr/bin/env bash
# Measures outages after power cuts, false alarms and the failure detector's CPU use. docs/chaos.md describes the parts.
# usage: [PARTS="cuts baseline verdicts idle"] [CLIENTS="new grpc tcp outside"] [CUTS=30] [MINUTES=30] [OUT=DIR] \
#   tools/bench/failover.sh KONTIKI   (root; jq, /usr/bin/python3)
set -euo pipefail
export LC_ALL=C
fail() { echo "$*" >&2 && exit 1; }
root=$(cd "$(dirname "$0")/../.." && pwd)
kontiki=$(realpath -e "${1:?usage: $0 KONTIKI}")
cuts=${CUTS:-30} minutes=${MINUTES:-30} out=${OUT:-$root/target/bench-failover}
IFS=', ' read -ra parts <<<"${PARTS:-cuts baseline verdicts idle}"
[[ "${parts[*]} " =~ ^((cuts|baseline|verdicts|idle) )+$ ]] || fail "PARTS takes cuts, baseline, verdicts and idle"
IFS=', ' read -ra clients <<<"${CLIENTS:-new grpc tcp outside}"
[[ "${clients[*]} " =~ ^((new|grpc|tcp|outside) )+$ ]] || fail "CLIENTS takes new, grpc, tcp and outside"
[[ "$cuts $minutes" =~ ^[1-9][0-9]*\ [1-9][0-9]*$ ]] || fail "CUTS and MINUTES must be positive integers"
command -v jq >/dev/null || fail "jq is required"
# The nodes see only the host's /usr.
python=/usr/bin/python3
if [ -z "${FAILOVER_ISOLATED:-}" ]; then
  # This may download grpcio, so it precedes the isolation.
  PYTHONPATH=$("$root/tools/client-tools.sh")
  export PYTHONPATH
  $python -c 'import grpc' || fail "$python must have the same version as the python3 on the PATH"
  FAILOVER_ISOLATED=1 exec unshare --net --mount "$0" "$@"
fi

ip link set lo up
mkdir -p "$out"
work=$(mktemp -d)
# The name is unique, because concurrent invocations share the cgroup tree.
export KONTIKI_NAME=failover-$$ KONTIKI_STATE=$work/state KUBECONFIG=$work/kubeconfig
# grpcio would send its calls to a proxy.
unset KONTIKI_LOG grpc_proxy https_proxy http_proxy
state=$KONTIKI_STATE/$KONTIKI_NAME/nodes
nodes=(agent-1 agent-2 server-1 server-2 server-3) background=()
# An unused address of the nodes' network, which is the network of the outside client.
pool=10.89.0.240-10.89.0.249 address=10.89.0.240

quiet() { "$kontiki" "$@" >/dev/null; }
has_client() { [[ " ${clients[*]} " == *" $1 "* ]]; }
report() { $python "$root/tools/bench/failover_report.py" "$@"; }
up() { quiet up --servers 3 --agents 2 "$@"; }
stop_background() {
  [ ${#background[@]} -gt 0 ] || return 0
  kill "${background[@]}" 2>/dev/null || true
  wait "${background[@]}" 2>/dev/null || true
  background=()
}
down() {
  stop_background
  [ -d "$state" ] || return 0
  (cd "$state" && tar -cz ./*/*.log) >"$out/$part-logs.tar.gz" 2>/dev/null || true
  quiet down
}
trap 'down && rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

wait_for() {
  local end=$((SECONDS + ${wait_seconds:-120}))
  until "$@"; do
    [ $SECONDS -lt $end ] || fail "timed out: $*"
    sleep 0.1
  done
}
# pods FILTER [APP]
pods() { "$kontiki" get pods -l "app=${2:-web}" -o json --request-timeout 1s | jq -er ".items | $1"; }
is_ready='.metadata.deletionTimestamp == null and any(.status.conditions[]?; .type == "Ready" and .status == "True")'
has_two_replicas() { pods "length == 2 and all($is_ready)" >/dev/null; }
is_replaced() { pods "map(select(.spec.nodeName != \"$1\" and $is_ready)) | length == 2" >/dev/null 2>&1; }
has_all_streams() { pods "map(select($is_ready)) | length == ${#nodes[@]}" streams >/dev/null; }
has_replica() { pods "any(.spec.nodeName == \"$1\")" >/dev/null; }
leader() { "$kontiki" member list | awk '$4 == "leader" {print $1}' | grep .; }
# agent_pid NODE
agent_pid() { pgrep -of "kontiki agent --config $state/$1/"; }

cluster_ip() { "$kontiki" get service "$1" -o 'jsonpath={.spec.clusterIP}'; }

# deploy FLAG...: starts a cluster with the workloads of all clients.
deploy() {
  local node flags=(--enable-process-runtime)
  ! has_client outside || flags+=(--load-balancer-pool "$pool")
  up "${flags[@]}" "$@"
  for node in "${nodes[@]}"; do
    mkdir "$state/$node/fs/root/opt/failover"
    cp -r "$root/tools/bench/failover_clients.py" "$PYTHONPATH"/{grpc,typing_extensions.py} "$state/$node/fs/root/opt/failover"
  done
  quiet apply -f "$root/examples/chaos/web.yaml" -f "$root/tools/bench/failover.yaml"
  ! has_client outside || quiet apply -f - <<YAML
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {type: LoadBalancer, loadBalancerIP: $address, selector: {app: web}, ports: [{port: 8080}]}
YAML
  wait_for has_two_replicas
  wait_for has_all_streams
}

# pod_network NODE: the network namespace of the node's pod of the DaemonSet.
pod_network() {
  local uid pid
  uid=$(pods ".[] | select(.spec.nodeName == \"$1\").metadata.uid" streams) || return
  for pid in $(pgrep -f "failover_clients.py serve $1\$"); do
    if grep -qs "$uid" "/proc/$pid/cgroup"; then echo "/proc/$pid/ns/net" && return; fi
  done
  return 1
}

# start_client NETWORK OUTPUT ARGUMENT...
start_client() {
  : >"$2"
  nsenter --net="$1" $python "$root/tools/bench/failover_clients.py" "${@:3}" >>"$2" &
  background+=($!)
}
start_outside_client() { start_client "/run/netns/kontiki-$KONTIKI_NAME" "$@"; }

# watch_address FILE: records each change of the MAC address that announces the pool's address.
watch_address() {
  start_outside_client "$1" arp nodes $address
  wait_for test -s "$1"
}

# holder FILE: the last node in the file of watch_address. A node's MAC address ends with its IP address.
holder() {
  local octets ip
  IFS=': ' read -ra octets < <(tail -1 "$1")
  printf -v ip %d.%d.%d.%d "0x${octets[2]}" "0x${octets[3]}" "0x${octets[4]}" "0x${octets[5]}"
  "$kontiki" get nodes -o json | jq -er --arg ip "$ip" '.items[] | select(any(.status.addresses[]; .address == $ip)).metadata.name'
}

# move_replica NODE: makes sure that one of the replicas runs there.
move_replica() {
  if has_replica "$1"; then return; fi
  quiet cordon -l "kubernetes.io/hostname!=$1"
  quiet delete pod "$(pods '.[0].metadata.name')"
  wait_for has_replica "$1"
  quiet uncordon "${nodes[@]}"
  wait_for has_two_replicas
}

# cut_power NODE DIRECTORY SECONDS: one cut, which lasts until the replica is replaced and the clients are served, or for
# SECONDS. The clients in the cluster run in a pod on another node.
cut_power() {
  local victim=$1 directory=$2 source=agent-2 network web streams led held='' cut off ready on
  [ "$victim" != $source ] || source=agent-1
  mkdir -p "$directory"
  rm -f "$directory"/*.jsonl
  move_replica "$victim"
  network=$(wait_for pod_network $source) web=$(wait_for cluster_ip web) streams=$(wait_for cluster_ip streams)
  ! has_client new || start_client "$network" "$directory/new.jsonl" http "$web" 80
  ! has_client grpc || start_client "$network" "$directory/grpc.jsonl" grpc "$streams" "$victim"
  ! has_client tcp || start_client "$network" "$directory/tcp.jsonl" tcp "$streams" "$victim"
  ! has_client outside || start_outside_client "$directory/outside.jsonl" http $address 8080
  ! has_client outside || watch_address "$directory/holders.log"
  report ready "$directory" 120
  ! has_client outside || held=$(wait_for holder "$directory/holders.log")
  led=$(wait_for leader)

  cut=$EPOCHREALTIME
  quiet node kill "$victim" --stay-down
  off=$EPOCHREALTIME
  wait_seconds=$3 wait_for is_replaced "$victim"
  ready=$EPOCHREALTIME
  # The tables show a client that is not served.
  report served "$directory" "$3" "$off" || true
  on=$EPOCHREALTIME
  quiet node start "$victim"
  wait_for quiet status
  wait_for has_two_replicas
  wait_for has_all_streams
  # Requests can still fail while the other nodes take the victim back.
  sleep 3
  stop_background
  jq -n --arg victim "$victim" --arg leader "$led" --arg holder "$held" \
    "{cut: $cut, ready: $ready, powerOn: $on"', $victim, isLeader: ($victim == $leader), isHolder: ($victim == $holder)}' \
    >"$directory/cut.json"
}

part_cuts() {
  local number victim directories=()
  deploy --failover-after 5s
  for ((number = 1; number <= cuts; number++)); do
    if ((number % 3 == 1)); then
      victim=$(wait_for leader)
    elif has_client outside; then
      watch_address "$work/holders.log"
      victim=$(wait_for holder "$work/holders.log")
      stop_background
    else
      victim=$(wait_for pods 'min_by(.metadata.creationTimestamp).spec.nodeName')
    fi
    echo "cut $number of $cuts: $victim" >&2
    directories+=("$out/cuts/$number")
    cut_power "$victim" "$out/cuts/$number" 60
  done
  report summary "$out/cuts.svg" "${directories[@]}"
}

part_baseline() {
  # Without the detector, the other clients wait for TCP's own timeout, or forever.
  local clients=(new)
  deploy --disable-failure-detection
  cut_power agent-1 "$out/baseline" 480
  report summary "$out/baseline.svg" "$out/baseline"
}

verdicts() { awk '/node is unreachable/ {count++} END {print count + 0}' "$state"/*/agent.log; }
connections() { awk -v event="$1" '$1 == event {count++} END {print count + 0}' "$out"/verdicts/*.connections; }
moves() { echo $(($(wc -l <"$out/verdicts/holders.log") - 1)); }
# exceeds NUMBER COMMAND...: whether the command prints a higher number.
exceeds() { [ "$("${@:2}")" -gt "$1" ]; }

part_verdicts() {
  local node network streams pid end false_verdicts resets moved='not measured' victim=agent-1 restarts=0 signals=(TERM KILL)
  local held=$((${#nodes[@]} ** 2))
  deploy --failover-after 5s
  mkdir -p "$out/verdicts"
  rm -f "$out"/verdicts/*.{connections,victim}
  streams=$(wait_for cluster_ip streams)
  for node in "${nodes[@]}"; do
    network=$(wait_for pod_network "$node")
    start_client "$network" "$out/verdicts/$node.connections" hold "$streams" "${nodes[@]}"
  done
  wait_for exceeds $((held - 1)) connections opened
  ! has_client outside || watch_address "$out/verdicts/holders.log"

  for node in "${nodes[@]}"; do quiet node loss "$node" 5%; done
  end=$((SECONDS + minutes * 60))
  for _ in $(seq "$(nproc)"); do
    timeout $((minutes * 60)) sh -c 'while :; do :; done' &
    background+=($!)
  done
  while [ $SECONDS -lt $end ]; do
    pid=$(wait_for agent_pid "${nodes[restarts % ${#nodes[@]}]}")
    kill -s "${signals[restarts % 2]}" "$pid"
    restarts=$((restarts + 1))
    sleep 10
  done
  false_verdicts=$(verdicts) resets=$(connections broken)
  ! has_client outside || moved=$(moves)
  echo "| In $minutes minutes with $(nproc) cores saturated, 5% packet loss and $restarts agent restarts | Count |"
  echo "|--|--|"
  echo "| False verdicts | $false_verdicts |"
  echo "| Resets of $held long-lived connections, one from each node to each node | $resets |"
  echo "| Moves of the pool's address | $moved |"

  # A count of zero means something only if a real failure is counted.
  ! has_client outside || victim=$(wait_for holder "$out/verdicts/holders.log")
  # The victim's own client keeps running in the pod's namespace, and must not count.
  mv "$out/verdicts/$victim.connections" "$out/verdicts/$victim.victim"
  resets=$(connections broken)
  quiet node kill "$victim" --stay-down
  wait_for exceeds "$false_verdicts" verdicts
  wait_for exceeds "$resets" connections broken
  ! has_client outside || wait_for exceeds "$moved" moves
}

# detector_time NODE: the CPU time of the agent's detector thread, in nanoseconds.
detector_time() {
  local name
  name=$(grep -slx detector "/proc/$(agent_pid "$1")"/task/*/comm) || [ -n "$name" ] || return
  while read -r name; do cat "${name%comm}schedstat"; done <<<"$name" | awk '{sum += $1} END {printf "%.0f\n", sum}'
}

part_idle() {
  local node after seconds=60
  local -A before
  up
  for node in "${nodes[@]}"; do before[$node]=$(wait_for detector_time "$node"); done
  sleep $seconds
  printf '| Idle node | Detector, share of a core |\n|--|--|\n'
  for node in "${nodes[@]}"; do
    after=$(detector_time "$node")
    printf '| %s | %.3f%% |\n' "$node" "$(((after - ${before[$node]}) / seconds))e-7"
  done
}

echo "$("$kontiki" --version), $(nproc) cores, Linux $(uname -r). Results are in $out."
for part in "${parts[@]}"; do
  "part_$part" >"$out/$part.md"
  echo && cat "$out/$part.md"
  down
done
