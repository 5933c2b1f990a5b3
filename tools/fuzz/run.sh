#!/usr/bin/env bash
# Builds the fuzzer and runs the named targets, or all, one after another. Fails if any of them finds a bug.
# usage: [INPUT=FILE] tools/env.sh --tuned tools/fuzz/run.sh SECONDS [TARGET...]
set -euo pipefail
seconds=${1:?}
shift
[[ $seconds =~ ^[1-9][0-9]*$ ]] || { echo "SECONDS must be a positive number" >&2 && exit 2; }
work=${CARGO_TARGET_DIR:?}/fuzz triple=$(rustc --print host-tuple)
driver=$work/$triple/debug/driver

cp Cargo.lock tools/fuzz/driver/
# Some dependencies behave differently under cfg(fuzzing).
cargo fuzz build --fuzz-dir tools/fuzz/driver --dev --sanitizer none --no-cfg-fuzzing --target "$triple" --target-dir "$work" driver

known=$(env -u KONTIKI_FUZZ_TARGET "$driver")
targets=("$@")
[ $# -gt 0 ] || mapfile -t targets <<<"$known"
for target in "${targets[@]}"; do
  grep -qxF -- "$target" <<<"$known" || { echo "no target $target; choose from: ${known//$'\n'/ }" >&2 && exit 2; }
done

status=0
for target in "${targets[@]}"; do
  results=$work/results/$target
  mkdir -p "$results/corpus"
  inputs=(/results/corpus /kontiki-fuzz/seeds)
  if [ -n "${INPUT:-}" ]; then
    cp "$INPUT" "$results/replay"
    inputs=(/results/replay)
  fi
  if KONTIKI_FUZZ_TARGET=$target tools/fuzz/sandbox.sh "$driver" "$results" -max_total_time="$seconds" -rss_limit_mb=2048 \
    -timeout=20 -max_len=16384 -artifact_prefix=/results/ "${inputs[@]}" >"$results/log" 2>&1; then
    echo "$target: ok $(grep -a DONE "$results/log" || true)"
  else
    grep -a -m1 -A30 -E 'panicked at|ERROR: libFuzzer' "$results/log" || tail "$results/log"
    echo "$target: FAILED; see log and last-input in $results"
    status=1
  fi
done
exit $status
