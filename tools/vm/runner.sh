# Runs checks and reports their results. Part of tools/test-vm.sh and tools/ecosystem/run.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.

# Seconds that one command or one awaited condition may take. Generous, because the guest may be emulated on a busy machine.
deadline=${KONTIKI_VM_DEADLINE:-180}
failures=()
current_section=

section() {
  current_section=$1
  echo "== $1"
}

# Prints the lines of the checks that led to the failed command.
report_error() {
  local frame line file
  for ((frame = 1; frame < ${#BASH_SOURCE[@]}; frame++)); do
    file=${BASH_SOURCE[frame]} line=${BASH_LINENO[frame - 1]}
    [[ $file != *checks.sh ]] || echo "at tools/vm/${file##*/}:$line:$(sed -n "${line}p" "$file")" >&2
  done
}

# check TITLE FUNCTION: runs the function in a subshell, where any failed command fails the check.
# Never call it in a condition or before `||`: bash would ignore `set -e` in the function.
check() {
  local started=$SECONDS status
  set +e
  (
    set -eE
    trap 'report_error' ERR
    "$2"
  ) >"$work/check.log" 2>&1
  status=$?
  set -e
  if [ $status = 0 ]; then
    printf 'ok     %4d s  %s\n' $((SECONDS - started)) "$1"
    sed -n 's/^note: /               /p' "$work/check.log"
    return
  fi
  printf 'FAILED %4d s  %s\n' $((SECONDS - started)) "$1"
  sed 's/^/    /' "$work/check.log"
  failures+=("$current_section: $1")
  print_logs 2>&1 | cut -c1-400 | sed 's/^/    | /' || true
  [ -z "$debug" ] || open_shell || true
  [ -n "$keep_going" ] || finish
}

# require TITLE FUNCTION: a check that later checks depend on.
require() { keep_going='' check "$@"; }

finish() {
  if [ ${#failures[@]} = 0 ]; then
    echo "passed in $SECONDS s"
    exit 0
  fi
  printf 'FAILED %s\n' "${failures[@]}"
  exit 1
}

# eventually COMMAND...: retries until the command succeeds. Only its exit status counts, because `set -e` is off inside it.
eventually() {
  local end=$((SECONDS + deadline)) output
  until output=$("$@" 2>&1); do
    if [ $SECONDS -ge $end ]; then
      printf 'still failing after %s s: %s\n%s\n' "$deadline" "$*" "$output" >&2
      return 1
    fi
    sleep 0.5
  done
}

# prints REGEX COMMAND...: the command succeeds and its standard output, taken as one string, matches.
prints() {
  local output
  output=$("${@:2}") && [[ $output =~ $1 ]] && return
  printf '%s\n  expected success and: %s\n  got: %s\n' "${*:2}" "$1" "$output" >&2
  return 1
}
