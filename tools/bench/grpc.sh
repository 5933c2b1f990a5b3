# gRPC against REST on the same server, and the command line against kubectl. Sourced by tools/bench.sh after tools/bench/api.sh.
# GRPC_WORKS names the workloads, as tools/load/src/bin/api_load/main.rs does, without the prefix grpc-.
grpc_works=${GRPC_WORKS-create get watch} listed_pods=50 get_runs=21 applied_objects=1000
# Google Cloud's kubectl is a dispatcher that queries the server before it runs a kubectl.1.N beside it. Measure the newest of those.
kubectl_program=$(readlink -f "$(command -v kubectl)" || true)
kubectl_program=${KUBECTL:-$({ echo "$kubectl_program"; compgen -G "$kubectl_program.1.*" || true; } | sort -V | tail -1)}

# timed FILE LINES COMMAND...: appends the command's wall time in milliseconds to FILE; fails unless it prints LINES lines
timed() {
  local began=${EPOCHREALTIME/[.,]/} ended
  "${@:3}" >"$work/output"
  ended=${EPOCHREALTIME/[.,]/}
  [ "$(wc -l <"$work/output")" = "$2" ] || { say "${*:3}: expected $2 lines"; head "$work/output" >&2; exit 1; }
  awk -v micros=$((ended - began)) 'BEGIN {printf "%.1f\n", micros / 1000}' >>"$work/$1"
}

get_bench() {
  local number
  say "get pods"
  for number in $(seq $listed_pods); do
    printf -- '---\n{apiVersion: v1, kind: Pod, metadata: {name: pod-%s}, spec: {schedulerName: none, containers: [{name: main, image: nginx}]}}\n' "$number"
  done | "${kubectl[@]}" create --validate=false -f - >/dev/null
  "${kubectl[@]}" get pods >/dev/null
  for number in $(seq $get_runs); do
    timed kubectl-get $((listed_pods + 1)) "${kubectl[@]}" get pods
    timed kontiki-get $((listed_pods + 1)) "$kontiki" get pods
  done
}

# apply_once NAME ROUND COMMAND...
apply_once() {
  "${kubectl[@]}" create namespace "$1-$2" >/dev/null
  timed "$1" $applied_objects "${@:3}" -n "$1-$2" -f "$work/objects.yaml"
}

apply_bench() {
  local number round
  say "apply"
  for number in $(seq $applied_objects); do
    printf -- '---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: map-%s\ndata:\n  text: x%01023d\n' "$number" 0
  done >"$work/objects.yaml"
  # Only once, because it takes far longer than the others.
  apply_once kubectl-apply 1 "${kubectl[@]}" apply
  for round in $(seq "$rounds"); do
    apply_once kubectl-server-side "$round" "${kubectl[@]}" apply --server-side --validate=false
    apply_once kontiki-apply "$round" "$kontiki" apply
  done
}

grpc_bench() {
  local name round kubectl=("$kubectl_program" --cache-dir="$work/cache")
  "$kontiki" up --name bench --port 27443 --servers 1 --agents 0 >"$work/up.log"
  get_bench
  apply_bench
  for name in $grpc_works; do
    say "gRPC and REST: $name"
    for round in $(seq "$rounds"); do
      LOAD_CLIENT=minimal api_measure own "$KUBECONFIG" "$name" protocol
      LOAD_CLIENT=minimal api_measure own "$KUBECONFIG" "grpc-$name" protocol
    done
  done
  "$kontiki" down --name bench >/dev/null
}

# command_row WHAT OURS THEIRS PEER
command_row() {
  local ours theirs
  ours=$(of kontiki "$2" 1) theirs=$(of kubectl "$3" 1)
  echo "| $1 | $ours ms | $4: $theirs ms | $(ratio "$theirs" "$ours") |"
}

grpc_rows() {
  local name peer
  for name in $grpc_works; do
    echo "| gRPC: $name, 64 clients, TLS, one server, minimal client | $(figure own "protocol-grpc-$name") | Kontiki's REST: $(figure own "protocol-$name") |" \
      "$(ratio "$(of own "protocol-grpc-$name" 1)" "$(of own "protocol-$name" 1)") |"
  done
  peer="kubectl $("$kubectl_program" version --client -o yaml | awk '/gitVersion/ {print $2}')"
  command_row "\`kontiki get pods\`, $listed_pods pods" get get "$peer"
  command_row "\`kontiki apply\`, $applied_objects new ConfigMaps" apply apply "$peer"
  command_row "\`kontiki apply\`, $applied_objects new ConfigMaps" apply server-side "$peer with --server-side --validate=false"
}
