#!/usr/bin/env bash
# Measures outages after power cuts, false verdicts and the failure detector's CPU use. docs/chaos.md describes the parts.
# usage: [PARTS="cuts baseline verdicts idle"] [CUTS=30] [MINUTES=30] [OUT=DIR] tools/bench/failover.sh KONTIKI   (root; jq)
set -euo pipefail
export LC_ALL=C
fail() { echo "$*" >&2 && exit 1; }
root=$(cd "$(dirname "$0")/../.." && pwd)
kontiki=$(realpath -e "${1:?usage: $0 KONTIKI}")
cuts=${CUTS:-30} minutes=${MINUTES:-30} out=${OUT:-$root/target/bench-failover}
IFS=', ' read -ra parts <<<"${PARTS:-cuts baseline verdicts idle}"
[[ "${parts[*]} " =~ ^((cuts|baseline|verdicts|idle) )+$ ]] || fail "PARTS takes cuts, baseline, verdicts and idle"
[[ "$cuts $minutes" =~ ^[1-9][0-9]*\ [1-9][0-9]*$ ]] || fail "CUTS and MINUTES must be positive integers"
command -v jq >/dev/null || fail "jq is required"
if [ -z "${FAILOVER_ISOLATED:-}" ]; then
  FAILOVER_ISOLATED=1 exec unshare --net --mount "$0" "$@"
fi

ip link set lo up
mkdir -p "$out"
work=$(mktemp -d)
# The name is unique, because concurrent invocations share the cgroup tree.
export KONTIKI_NAME=failover-$$ KONTIKI_STATE=$work/state KUBECONFIG=$work/kubeconfig
unset KONTIKI_LOG
state=$KONTIKI_STATE/$KONTIKI_NAME/nodes
nodes=(agent-1 agent-2 server-1 server-2 server-3) burners=()

quiet() { "$kontiki" "$@" >/dev/null; }
up() { quiet up --servers 3 --agents 2 "$@"; }
down() {
  [ ${#burners[@]} -eq 0 ] || kill "${burners[@]}" 2>/dev/null || true
  burners=()
  [ -d "$state" ] || return 0
  (cd "$state" && tar -cz ./*/*.log) >"$out/$part-logs.tar.gz" 2>/dev/null || true
  quiet down
}
trap 'down && rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

wait_for() {
  local end=$((SECONDS + 120))
  until "$@"; do
    [ $SECONDS -lt $end ] || fail "timed out: $*"
    sleep 0.1
  done
}
pods() { "$kontiki" get pods -l app=web -o json | jq -er ".items | $1"; }
has_two_replicas() {
  pods 'length == 2 and all(.metadata.deletionTimestamp == null and any(.status.conditions[]?; .type == "Ready" and .status == "True"))' >/dev/null
}
has_replica() { pods "any(.spec.nodeName == \"$1\")" >/dev/null; }
leader() { "$kontiki" member list | awk '$4 == "leader" {print $1}' | grep .; }
# agent_pid NODE
agent_pid() { pgrep -of "kontiki agent --config $state/$1/"; }

deploy() {
  quiet apply -f "$root/examples/chaos/web.yaml"
  wait_for has_two_replicas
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

# cut_power NODE DEADLINE REPORTS: one cut, which lasts until traffic and pods have recovered. Appends to $work/$part.json.
cut_power() {
  local led
  move_replica "$1"
  led=$(wait_for leader)
  # The timeout is below TCP's first retransmission, so a lost SYN always counts as a failure.
  cat >"$work/scenario.yaml" <<YAML
settle: 3s
probes: [{http: "http://web/", rate: 50, timeout: 900ms, distinctResponses: 2}]
faults: [{kind: power-cut, target: {node: $1}, duration: $2, untilRecovered: true}]
limits: {podsReady: {selector: app=web, within: $2}}
YAML
  "$kontiki" chaos run -f "$work/scenario.yaml" --report-dir "$3" >&2
  jq --arg reports "$3" --arg node "$1" --arg leader "$led" \
    '.faults[0] | .probes[0] + {podsReady, $reports, isLeader: ($node == $leader)}' "$3/results.json" >>"$work/$part.json"
  wait_for has_two_replicas
}

# Prints the table of this part's cuts, with nearest-rank percentiles, and keeps the plot of the median cut.
summarize() {
  cp "$(jq -rs 'sort_by(.lastFailure) | .[(length / 2 | ceil) - 1].reports' "$work/$part.json")/plot.svg" "$out/$part.svg"
  jq -rs --arg flags "$1" '
    def rank(p): sort | .[(length * p | ceil) - 1] * 100 | round / 100;
    def spread: "\(rank(0.5)) s | \(rank(0.99)) s";
    def row(name): select(length > 0) |
      "| \(name) | \(length) | \(map(.lastFailure) | spread) | \(map(.podsReady) | spread) | \(map(.failedInRecovery) | add) |";
    "| `\($flags)` | Cuts | Last failed request, median | p99 | Replacement Ready, median | p99 | Failed requests after power-on |",
    "|--|--|--|--|--|--|--|", row("All cuts"), (map(select(.isLeader)) | row("Cuts of the leader"))' "$work/$part.json"
}

part_cuts() {
  local number victim
  up --failover-after 5s
  deploy
  for ((number = 1; number <= cuts; number++)); do
    echo "cut $number of $cuts" >&2
    if ((number % 3 == 1)); then
      victim=$(wait_for leader)
    else
      victim=$(pods 'min_by(.metadata.creationTimestamp).spec.nodeName')
    fi
    cut_power "$victim" 8m "$out/cuts/$number"
  done
  summarize "--failover-after 5s"
}

part_baseline() {
  up --disable-failure-detection
  deploy
  cut_power agent-1 8m "$out/baseline"
  summarize --disable-failure-detection
}

verdicts() { awk '/node is unreachable/ {count++} END {print count + 0}' "$state"/*/agent.log; }
has_more_verdicts() { [ "$(verdicts)" -gt "$1" ]; }

part_verdicts() {
  local node pid end count restarts=0 signals=(TERM KILL)
  up --failover-after 5s
  deploy
  for node in "${nodes[@]}"; do quiet node loss "$node" 5%; done
  end=$((SECONDS + minutes * 60))
  for _ in $(seq "$(nproc)"); do
    timeout $((minutes * 60)) sh -c 'while :; do :; done' &
    burners+=($!)
  done
  while [ $SECONDS -lt $end ]; do
    pid=$(wait_for agent_pid "${nodes[restarts % ${#nodes[@]}]}")
    kill -s "${signals[restarts % 2]}" "$pid"
    restarts=$((restarts + 1))
    sleep 10
  done
  wait "${burners[@]}" || true
  burners=()
  count=$(verdicts)
  # A count of zero means something only if a real failure is counted.
  quiet node kill agent-1 --stay-down
  wait_for has_more_verdicts "$count"
  echo "False verdicts in $minutes minutes with $(nproc) cores saturated, 5% packet loss and $restarts agent restarts: $count"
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
