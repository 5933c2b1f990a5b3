# The store against etcd: sourced by tools/bench.sh, whose helpers it uses. `store_bench` and `keys_bench` measure, `store_rows` and `keys_rows` print the table's rows.
# ETCD is the peer's binary, else the one on the PATH, else the one that tests use. MILLION=1 fills the stores with a million keys.
# STORE_WORKS replaces the store's part with some workloads on three members, as WORK-CLIENTS: "put-256 read-256".
# CPU time is that of all members over a whole round, including its setup and final check, divided by all its operations.
# ROUNDS, KILLS, KEYS, OWN_PORTS and ETCD_PORTS are for testing this script.
etcd=${ETCD:-$(command -v etcd || echo "$files/tools/usr/bin/etcd")}
etcdctl=${ETCDCTL:-$(command -v etcdctl || echo "$files/tools/usr/bin/etcdctl")}
rounds=${ROUNDS:-3} kills=${KILLS:-7} keys=${KEYS:-100000} store_seconds=${DURATION:-5}
[ "${MILLION:-}" != 1 ] || keys=1000000
fill_bytes=1024 watchers=1000 members=3
pids=()
declare -A ports=([own]=${OWN_PORTS:-23} [etcd]=${ETCD_PORTS:-22})
etcd_version=$("$etcd" --version | sed -n 's/etcd Version: //p')
# Kontiki can also be installed as `etcd`, and would then be compared with itself.
if "$etcd" --version | grep -qi kontiki; then say "$etcd is Kontiki, not etcd"; exit 1; fi
[ -n "$etcd_version" ] || { say "$etcd does not say its version"; exit 1; }

# start SYSTEM NUMBER: one member of `etcd` or `own`, with the same flags, in a cluster of $members
start() {
  local port=${ports[$1]} program=("$kontiki" store) n cluster=
  [ "$1" = etcd ] && program=("$etcd")
  for n in $(seq 0 $((members - 1))); do cluster+=,m$n=http://127.0.0.1:${port}38$n; done
  "${program[@]}" --name "m$2" --data-dir "$work/$1$2-of-$members" --listen-client-urls "http://127.0.0.1:${port}37$2" --advertise-client-urls "http://127.0.0.1:${port}37$2" \
    --listen-peer-urls "http://127.0.0.1:${port}38$2" --initial-advertise-peer-urls "http://127.0.0.1:${port}38$2" \
    --initial-cluster "${cluster#,}" --quota-backend-bytes 8589934592 >>"$work/$1$2.log" 2>&1 &
  pids[$1$2]=$!
}
stop_all() { kill -9 "${pids[@]}"; wait "${pids[@]}" 2>/dev/null || true; pids=(); }
ends() { local n all=; for n in $(seq 0 $((members - 1))); do all+=,http://127.0.0.1:${ports[$1]}37$n; done; echo "${all#,}"; }
ready() { "$load" "$(ends "$1")" $members 20 0 wait >/dev/null || { say "$1 does not start"; exit 1; }; }
# figures ENDPOINTS CLIENTS SECONDS BYTES WORK KEYS: "rate p50 p99 gap all"; times are in milliseconds, and `all` includes the warm-up
figures() {
  local said count rate p50 p99 gap before
  said=$("$load" "$@") || { say "load $*: $said"; return 1; }
  read -r count rate p50 p99 gap before < <(
    sed -n 's|^\([0-9]*\) .*: \([0-9]*\)/s, p50 \([^,]*\), p99 \([^,]*\), longest gap \([^,]*\), unanswered [0-9]*, \([0-9]*\) before.*|\1 \2 \3 \4 \5 \6|p' <<<"$said")
  echo "$rate $(milliseconds "$p50") $(milliseconds "$p99") $(milliseconds "$gap") $((count + before))"
}
# Prints the leader's member number.
leader() {
  # Without "http://", which an etcdctl of 3.4 would send as the authority; h2 refuses that.
  "$etcdctl" --endpoints="$(ends "$1" | sed 's|http://||g')" endpoint status -w fields 2>/dev/null | tr -d '"' | awk -F' : ' '
    $1 == "MemberID" {id = $2} $1 == "Leader" {leads = (id == $2)} $1 == "Endpoint" && leads {print substr($2, length($2))}' | head -1
}
# Cumulative CPU time of a system's members, in microseconds.
busy() { local n sum=0; for n in $(seq 0 $((members - 1))); do sum=$((sum + $(awk -v hertz="$(getconf CLK_TCK)" '{print int(($14 + $15) * 1e6 / hertz)}' "/proc/${pids[$1$n]}/stat"))); done; echo $sum; }
# by_turns WORK CLIENTS [BYTES]: records alternating rounds of $store_seconds s in files; the last column is the members' CPU time per operation
by_turns() {
  local round system before found file=$members-$1-$2
  say "$members members: $1 with $2 clients"
  for round in $(seq "$rounds"); do
    for system in etcd own; do
      before=$(busy $system)
      found=$(figures "$(ends $system)" "$2" "$store_seconds" "${3:-256}" "$1")
      echo "$found $(ratio $(($(busy $system) - before)) "${found##* }")" >>"$work/$system-$file"
    done
  done
}
of() { cut -d' ' -f"$3" <"$work/$1-$2" | median; }
figure() { echo "$(of "$1" "$2" 1)/s, p50 $(of "$1" "$2" 2) ms, p99 $(of "$1" "$2" 3) ms"; }
# ratios PEER FILE COLUMN: Kontiki's rate over the peer's, and the peer's CPU time per operation (in COLUMN) over Kontiki's
ratios() { echo "$(ratio "$(of own "$2" 1)" "$(of "$1" "$2" 1)"), by CPU $(ratio "$(of "$1" "$2" "$3")" "$(of own "$2" "$3")")"; }
row() { # FILE WHAT
  local client=$store_client
  [[ ! $1 =~ fanout|burst ]] || client="watchers with the minimal client"
  echo "| $2; $client | $(figure own "$1"), $(of own "$1" 6) µs of CPU each | etcd $etcd_version: $(figure etcd "$1"), $(of etcd "$1" 6) µs of CPU each | $(ratios etcd "$1" 6) |"
}
resident_of() { awk '/VmRSS/ {print int($2 / 1024)}' "/proc/$1/status"; }
anonymous_of() { awk '/RssAnon/ {print int($2 / 1024)}' "/proc/$1/status"; }

# Baseline: a tonic echo server without a store, for the same number of rounds.
echo_rounds() {
  local clients round address=127.0.0.1:${ports[own]}390
  "$load" serve-echo "$address" 2>>"$work/echo.log" &
  pids[echo]=$!
  "$load" "http://$address" 1 20 0 wait >/dev/null
  for clients in 256 1; do
    say "bare echo with $clients clients"
    for round in $(seq "$rounds"); do figures "http://$address" $clients 5 256 echo >>"$work/echo-$clients"; done
  done
  kill "${pids[echo]}"; wait "${pids[echo]}" 2>/dev/null || true
  unset 'pids[echo]'
}
failovers() {
  local round system victim loading
  say "failover"
  for round in $(seq "$kills"); do
    for system in etcd own; do
      victim=$(leader $system)
      figures "$(ends $system)" 8 4 256 >"$work/round" &
      loading=$!
      sleep 1
      kill -9 "${pids[$system$victim]}"; wait "${pids[$system$victim]}" 2>/dev/null || true
      wait $loading
      cut -d' ' -f4 <"$work/round" >>"$work/$system-gaps"
      start $system "$victim"
      ready $system
    done
  done
}
gaps() { sort -n "$work/$1-gaps" | awk '{all[NR] = $1} END {printf "median %d ms, worst %d ms", all[int((NR + 1) / 2)], all[NR]}'; }

# filled SYSTEM: one member with many keys. Measures resource use, recovery time after kill -9, and the stalls of eight slow writers.
filled() {
  local end before memory began revision loading seconds=$((10 + keys / 20000))
  say "$1: $keys keys"
  start "$1" 0; ready "$1"
  end=$(ends "$1") before=$(anonymous_of "${pids[${1}0]}")
  figures "$end" 256 3600 $fill_bytes fill $keys >"$work/$1-fill"
  memory="$(resident_of "${pids[${1}0]}") $(anonymous_of "${pids[${1}0]}")"
  kill -9 "${pids[${1}0]}"; wait "${pids[${1}0]}" 2>/dev/null || true
  began=$(now)
  start "$1" 0
  "$load" "$end" 1 600 0 wait >/dev/null
  echo $(($(now) - began)) >"$work/$1-start"
  echo "$memory $(anonymous_of "${pids[${1}0]}") $before" >"$work/$1-memory"
  figures "$end" 1 5 0 page >"$work/$1-page"
  # Overwrite a tenth of the keys, so that there is something to compact.
  figures "$end" 256 3600 $fill_bytes fill $((keys / 10)) >/dev/null
  figures "$end" 8 $seconds 256 slow >"$work/$1-slow" &
  loading=$!
  sleep 2
  local ctl=("$etcdctl" --command-timeout=300s --endpoints="${end#http://}")
  revision=$("${ctl[@]}" get load/fill/00000000 -w fields | sed -n 's/^"Revision" : //p')
  "${ctl[@]}" compact "$revision" >/dev/null
  "${ctl[@]}" snapshot save "$work/$1.snapshot" >/dev/null 2>&1
  kill -0 $loading 2>/dev/null || { say "$1 compacts and saves for longer than $seconds s"; exit 1; }
  wait $loading
  stop_all
  rm -rf "$work/${1}0-of-1" "$work/$1.snapshot"
}
# returning SYSTEM: the last of three members has missed all those keys. Measures its catch-up time and the stalls of eight slow writers.
returning() {
  local n began loading others seconds=$((10 + keys / 20000))
  say "$1: a member that has missed $keys keys"
  for n in 0 1 2; do start "$1" $n; done
  ready "$1"
  kill -9 "${pids[${1}2]}"; wait "${pids[${1}2]}" 2>/dev/null || true
  others=$(ends "$1") others=${others%,*}
  "$load" "$others" 2 20 0 wait >/dev/null
  figures "$others" 256 3600 $fill_bytes fill $keys >/dev/null
  figures "$others" 8 $seconds 256 slow >"$work/$1-beside" &
  loading=$!
  sleep 2
  began=$(now)
  start "$1" 2
  "$load" "$(ends "$1" | sed 's/.*,//')" 1 600 0 wait >/dev/null
  echo $(($(now) - began)) >"$work/$1-return"
  kill -0 $loading 2>/dev/null || { say "$1 catches up for longer than $seconds s"; exit 1; }
  wait $loading
  for n in 0 1 2; do awk '/VmHWM/ {print int($2 / 1024)}' "/proc/${pids[$1$n]}/status"; done | sort -n | tail -1 >"$work/$1-peak"
  stop_all
  rm -rf "$work/$1"?-of-3
}
memory_of() {
  awk -v keys="$keys" '{printf "%d MB, %d MB of it anonymous: %d bytes a key more than when empty, %d once it has been started again", $1, $2, ($2 - $4) * 1048576 / keys, ($3 - $4) * 1048576 / keys}' "$work/$1-memory"
}

store_bench() {
  local n clients work_name system
  for n in 0 1 2; do start etcd $n; start own $n; done
  ready etcd; ready own
  if [ -n "${STORE_WORKS:-}" ]; then
    for work_name in $STORE_WORKS; do by_turns "${work_name%-*}" "${work_name##*-}"; done
    stop_all
    return
  fi
  sleep 5
  idle_etcd=$(resident_of "${pids[etcd0]}") idle_own=$(resident_of "${pids[own0]}")
  for clients in 256 64 1; do by_turns put $clients; done
  full_etcd=$(resident_of "${pids[etcd0]}") full_own=$(resident_of "${pids[own0]}")
  for clients in 64 1; do by_turns watched $clients; done
  for work_name in read txn; do by_turns $work_name 256; done
  by_turns range 8
  by_turns fanout $watchers
  by_turns burst $watchers
  failovers
  stop_all
  echo_rounds
  members=1
  start etcd 0; start own 0
  ready etcd; ready own
  for clients in 256 1; do by_turns put $clients; done
  stop_all
  rm -rf "$work"/*0-of-1
}
keys_bench() {
  local system
  members=1
  for system in etcd own; do filled $system; done
  members=3
  rm -rf "$work"/*-of-3
  for system in etcd own; do returning $system; done
}

store_rows() {
  local name
  if [ -n "${STORE_WORKS:-}" ]; then
    for name in $STORE_WORKS; do row "3-$name" "${name%-*}, 3 members, ${name##*-} clients"; done
    return
  fi
  row 3-put-256 "puts, 3 members, 256 writers, 256 bytes, no TLS"
  row 3-put-64 "puts, 3 members, 64 writers"
  row 3-put-1 "puts, 3 members, 1 writer"
  row 3-watched-64 "puts, 3 members, 64 writers, beside 1000 watches of other keys on 100 connections"
  row 3-watched-1 "the same, 1 writer"
  row 1-put-256 "puts, 1 member, 256 writers"
  row 1-put-1 "puts, 1 member, 1 writer"
  row 3-read-256 "linearizable reads of one key, 3 members, 256 clients"
  row 3-range-8 "linearizable ranges of 10,000 keys of 256 bytes, 3 members, 8 clients"
  row 3-txn-256 "transactions, 3 members, 256 clients: compare the revision of a key, put it"
  row 3-fanout-$watchers "events, 3 members, $watchers watchers on 10 connections, 200 puts one after the other; times from put to event"
  row 3-burst-$watchers "the same with 1000 puts of 64 writers"
  cat <<ROWS
| bare echo of tonic on loopback, what it costs to ask, 256 clients | $(figure echo 256) | | |
| the same, 1 client | $(figure echo 1) | | |
| failover of the store | $(gaps own) | etcd $etcd_version: $(gaps etcd) | |
| resident store member that has been idle for 5 s | $idle_own MB | etcd $etcd_version: $idle_etcd MB | |
| resident store member after these puts | $full_own MB | etcd $etcd_version: $full_etcd MB | |
ROWS
}
keys_rows() {
  cat <<ROWS
| $keys keys of 1 KB, 1 member: put by 256 writers | $(figure own fill) | etcd $etcd_version: $(figure etcd fill) | $(ratio "$(of own fill 1)" "$(of etcd fill 1)") |
| resident with $keys keys | $(memory_of own) | etcd $etcd_version: $(memory_of etcd) | |
| first answer with $keys keys, after kill -9 | $(cat "$work/own-start") ms | etcd $etcd_version: $(cat "$work/etcd-start") ms | |
| pages of 500 of $keys keys, 1 client | $(figure own page) | etcd $etcd_version: $(figure etcd page) | $(ratio "$(of own page 1)" "$(of etcd page 1)") |
| longest gap between answers to 8 slow writers while $keys keys are compacted and saved | $(of own slow 4) ms | etcd $etcd_version: $(of etcd slow 4) ms | |
| a member of three that has missed $keys keys answers | after $(cat "$work/own-return") ms | etcd $etcd_version: after $(cat "$work/etcd-return") ms | |
| longest gap between answers to 8 slow writers at the others meanwhile | $(of own beside 4) ms | etcd $etcd_version: $(of etcd beside 4) ms | |
| most that any of the three had resident | $(cat "$work/own-peak") MB | etcd $etcd_version: $(cat "$work/etcd-peak") MB | |
ROWS
}
