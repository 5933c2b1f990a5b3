#!/usr/bin/env bash
# Measures what a pod costs one server, in several configurations by turns, and prints the medians. Needs root.
# usage: [ROUNDS=3] tools/bench/pod-cost.sh SCALE_LOAD NODES:KONTIKI...   (30 pods for each node)
set -euo pipefail
scale_load=$1
shift
results=$(mktemp)
trap 'rm -f "$results"' EXIT
for _ in $(seq "${ROUNDS:-3}"); do
  for number in $(seq $#); do
    run=${!number}
    NODES=${run%%:*} SERVERS=1 PODS='' PEER='' "$(dirname "$0")/scale.sh" "${run#*:}" "$scale_load" --create-only --idle 0 --no-cleanup |
      awk -F'|' -v number="$number" '/server-1 per pod/ {print number, $3 + 0, $4 + 0}' | tee -a "$results" >&2
  done
done
# median NUMBER COLUMN
median() { grep "^$1 " "$results" | cut -d' ' -f"$2" | sort -n | awk '{all[NR] = $1} END {print all[int((NR + 1) / 2)]}'; }
for number in $(seq $#); do
  run=${!number}
  echo "| a pod's CPU time and memory on ${run%%:*} nodes, $("${run#*:}" --version) | $(median "$number" 2) ms, $(median "$number" 3) KB | | |"
done
