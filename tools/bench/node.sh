#!/usr/bin/env bash
# Compares the agent's DNS server with CoreDNS, or its service proxy with kube-proxy, and prints rows for the table of
# tools/bench.sh. Needs root. Both sides watch the same Kontiki server. They run alternately, each alone in a new network
# namespace, and each figure is the median of ROUNDS (3).
#
# dns:      dnsperf queries the A records of DNS_SERVICES (1,000) Services over UDP for DURATION (5) seconds after a warm-up second,
#           with 100 queries in flight. CoreDNS has the kubernetes and cache plugins, with a TTL of 30 s.
# services: with SERVICES (10,000) Services of two endpoints each, the time from the process's start until a Service works, and from
#           each of CHANGES (20) patches of an EndpointSlice until a connection reaches the new endpoint
#           (tools/load/src/bin/service_load.rs). CPU time includes `nft`. The agent's figures include its kubelet and DNS server.
#
# COREDNS, KUBE_PROXY and DNSPERF override the programs that tools/bench/peers.sh fetches.
# usage: tools/bench/node.sh KONTIKI SERVICE_LOAD dns|services
set -euo pipefail
bench=$(cd "$(dirname "$0")" && pwd)
fail() { echo "$*" >&2; exit 1; }
[[ $# = 3 && $3 =~ ^(dns|services)$ ]] || fail "usage: $0 KONTIKI SERVICE_LOAD dns|services"
[ "$(id -u)" = 0 ] || fail "this benchmark needs root, for its namespaces"
kontiki=$1 service_load=$2 part=$3 rounds=${ROUNDS:-3}

# Downloads come first, because the namespaces have no route to the outside. All processes end with the PID namespace.
if [ -z "${NODE_BENCH_WORK:-}" ]; then
  if [ "$part" = dns ]; then
    COREDNS=${COREDNS:-$("$bench/peers.sh" coredns)}
    DNSPERF=${DNSPERF:-$(command -v dnsperf || "$bench/peers.sh" dnsperf)}
  else
    KUBE_PROXY=${KUBE_PROXY:-$("$bench/peers.sh" kube-proxy)}
  fi
  NODE_BENCH_WORK=$(mktemp -d) KONTIKI_CGROUP_ROOT=kontiki-bench-$$
  export COREDNS DNSPERF KUBE_PROXY NODE_BENCH_WORK KONTIKI_CGROUP_ROOT
  trap 'rm -rf "$NODE_BENCH_WORK"
    find /sys/fs/cgroup/{,*/}"$KONTIKI_CGROUP_ROOT" -depth -type d -delete 2>/dev/null || true' EXIT
  unshare --net --pid --mount-proc --kill-child "$0" "$@" || { tail -n 5 "$NODE_BENCH_WORK"/*.log >&2; exit 1; }
  exit
fi

work=$NODE_BENCH_WORK server_ip=192.0.2.1 node_ip=192.0.2.2 dns_ip=10.96.0.10
kubeconfig=$work/admin.kubeconfig
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add lan address 02:00:00:00:00:fe up type bridge
ip address add $server_ip/24 dev lan
: >"$work/resolv.conf"

# await DESCRIPTION COMMAND...: retries the command for two minutes.
await() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "timed out waiting until $1"
    sleep 0.2
  done
}

on_node() { nsenter --net=/run/node "$@"; }

# start_node NAME COMMAND...: runs the command in a new network namespace, and sets `pid`.
start_node() {
  touch /run/node
  unshare --net=/run/node ip link set lo up
  ip link add port up master lan type veth peer name eth0 address 02:00:00:00:00:02 netns /run/node
  on_node sh -ec "ip address add $node_ip/24 dev eth0; ip link set eth0 up; ip route add default via $server_ip"
  nsenter --net=/run/node "${@:2}" >"$work/$1.log" 2>&1 &
  pid=$!
}

stop_node() {
  kill -9 "$pid"
  wait "$pid" 2>/dev/null || true
  ip link delete port
  umount /run/node
}

start_agent() {
  start_node agent "$kontiki" agent --join https://$server_ip:6443 --token-file "$work/token" --node-name node --node-ip $node_ip \
    --data-dir "$work/agent" --log-dir "$work/pods" --resolv-conf "$work/resolv.conf"
}

cpu_micros() { awk -v hertz="$(getconf CLK_TCK)" '{printf "%.0f", ($14 + $15) * 1e6 / hertz}' "/proc/$pid/stat"; }
resident_mb() { awk '/VmRSS/ {print int($2 / 1024)}' "/proc/$pid/status"; }
# of SYSTEM COLUMN: the median over the rounds
of() { cut -d' ' -f"$2" "$work/$1.rounds" | sort -n | awk '{all[NR] = $1} END {print all[int((NR + 1) / 2)]}'; }
ratio() { awk -v a="$(of "$1" "$3")" -v b="$(of "$2" "$3")" 'BEGIN {if (b > 0) printf "%.2f", a / b}'; }

# query ADDRESS FLAGS...: prints dnsperf's report, and fails unless every response is NOERROR.
query() {
  on_node "$DNSPERF" -s "$1" -d "$work/queries" -c 10 -q 100 -t 1 "${@:2}" >"$work/dnsperf.log" &&
    grep -qE 'Response codes: +NOERROR [0-9]+ \(100.00%\)$' "$work/dnsperf.log" && cat "$work/dnsperf.log"
}

# measure_dns SYSTEM ADDRESS: appends "rate, mean latency in ms, CPU µs per query, lost queries, resident MB".
measure_dns() {
  local before report
  await "$1 resolves all Services" query "$2" -l 1
  before=$(cpu_micros)
  report=$(query "$2" -l "${DURATION:-5}") || fail "$1 returned errors"
  awk -v cpu=$(($(cpu_micros) - before)) -v resident="$(resident_mb)" '
    /Queries completed/ {count = $3} /Queries lost/ {lost = $3} /Queries per second/ {rate = $4} /Average Latency/ {mean = $4}
    END {printf "%.0f %.2f %.1f %d %d\n", rate, mean * 1000, cpu / count, lost, resident}' <<<"$report" >>"$work/$1.rounds"
  stop_node
}

dns_bench() {
  local services=${DNS_SERVICES:-1000} round
  "$service_load" "$kubeconfig" fill "$services"
  seq -f 'service-%.0f.default.svc.cluster.local A' 0 $((services - 1)) >"$work/queries"
  cat >"$work/Corefile" <<EOF
.:53 {
  kubernetes cluster.local {
    kubeconfig $kubeconfig $(sed -n 's/^current-context: //p' "$kubeconfig")
    ttl 30
  }
  cache 30
}
EOF
  for round in $(seq "$rounds"); do
    echo "DNS, round $round" >&2
    start_node coredns "$COREDNS" -conf "$work/Corefile"
    measure_dns peer $node_ip
    start_agent
    measure_dns own $dns_ip
  done
  cell() { echo "$(of "$1" 1)/s, mean $(of "$1" 2) ms, $(of "$1" 3) µs of CPU each, $(of "$1" 4) lost, $(of "$1" 5) MB resident"; }
  echo "| DNS: A records of $services Services, dnsperf | $(cell own) | $("$COREDNS" -version | sed -n 1p), cache on: $(cell peer) |" \
    "$(ratio own peer 1), by CPU $(ratio peer own 3) |"
}

# measure_services SYSTEM: appends "first sync in ms, p50 and p99 of a change in ms, CPU ms per change, resident MB".
measure_services() {
  SERVER_PIDS=$pid on_node "$service_load" "$kubeconfig" change "${CHANGES:-20}" $node_ip >"$work/changes.log"
  awk -v resident="$(resident_mb)" '
    function ms(text) { return text * (text ~ /µs/ ? 0.001 : text ~ /ms/ ? 1 : 1000) }
    /^first:/ {first = ms($4)} /^change:/ {p50 = ms($4); p99 = ms($6)} /server CPU/ {cpu = $4 / 1000}
    END {printf "%.0f %.1f %.1f %.1f %d\n", first, p50, p99, cpu, resident}' "$work/changes.log" >>"$work/$1.rounds"
  stop_node
}

services_bench() {
  local services=${SERVICES:-10000} round peer
  "$service_load" "$kubeconfig" fill "$services"
  peer="kube-proxy $("$KUBE_PROXY" --version | sed 's/Kubernetes //'), nftables"
  # The agent joins once beforehand, so that kube-proxy finds its Node and every round measures a restart.
  start_agent
  await "the node is registered" "$kontiki" get node node --kubeconfig "$kubeconfig"
  stop_node
  for round in $(seq "$rounds"); do
    echo "$services Services, round $round" >&2
    start_node kube-proxy "$KUBE_PROXY" --kubeconfig "$kubeconfig" --proxy-mode nftables --hostname-override node \
      --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0
    measure_services peer
    start_agent
    measure_services own
  done
  cell() { echo "p50 $(of "$1" 2) ms, p99 $(of "$1" 3) ms, $(of "$1" 4) ms of CPU each"; }
  cat <<ROWS
| $services Services: an endpoint's change until a connection reaches it | $(cell own) | $peer: $(cell peer) | $(ratio peer own 2), by CPU $(ratio peer own 4) |
| $services Services: start until a Service works | $(of own 1) ms | $peer: $(of peer 1) ms | $(ratio peer own 1) |
| $services Services: resident memory | the whole agent: $(of own 5) MB | $peer: $(of peer 5) MB | $(ratio peer own 5) |
ROWS
}

"$kontiki" server --name server --cluster-init --disable-agent --data-dir "$work/server" --advertise-address $server_ip \
  --write-kubeconfig "$kubeconfig" >"$work/server.log" 2>&1 &
await "the server is ready" grep -q "The cluster is ready" "$work/server.log"
"$kontiki" token create --role agent --kubeconfig "$kubeconfig" >"$work/token"
"${part}_bench"
