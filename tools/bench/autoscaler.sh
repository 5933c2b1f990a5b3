# The time from an unschedulable pod to Running on a new local node: sourced by tools/bench.sh, whose helpers it uses.
scale_ups=5

autoscaler_bench() {
  local round began kubectl=(kubectl --cache-dir="$work/cache")
  say "the cluster autoscaler"
  "$kontiki" up --name bench --port 27443 --agents 1 --max-agents $((scale_ups + 1)) >/dev/null
  "$kontiki" image import "$files/nginx.tar" --name bench >/dev/null
  : >"$work/scale-ups"
  # Each pod needs a node of its own, because all have the same host port. The first takes the initial agent.
  for round in $(seq 0 $scale_ups); do
    began=$(now)
    "${kubectl[@]}" run "pod-$round" --image=imported.example/nginx:1.21 --override-type=strategic \
      --overrides="{\"spec\": {\"containers\": [{\"name\": \"pod-$round\", \"ports\": [{\"containerPort\": 80, \"hostPort\": 8080}]}]}}" >/dev/null
    "${kubectl[@]}" wait --for=condition=Ready "pod/pod-$round" --timeout=60s >/dev/null
    [ "$round" = 0 ] || echo $(($(now) - began)) >>"$work/scale-ups"
  done
  [ "$("${kubectl[@]}" get nodes -l kontiki.io/node-group -o name | wc -l)" = $scale_ups ] || { say "not one node for each pod"; exit 1; }
  "$kontiki" down --name bench >/dev/null
}

autoscaler_rows() {
  echo "| cluster autoscaler: create an unschedulable pod to Running and ready on a new local node, through kubectl, $scale_ups times | median $(median <"$work/scale-ups") ms, longest $(sort -n "$work/scale-ups" | tail -1) ms | | |"
}
