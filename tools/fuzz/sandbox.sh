#!/usr/bin/env bash
# Runs the fuzzer without a network, in a temporary root file system of limited size. Of the host's files it sees the system's
# programs and libraries, read-only, and RESULTS as /results.
# usage: tools/fuzz/sandbox.sh DRIVER RESULTS [ARGUMENT...]
set -euo pipefail
if [ "${1:?}" != --unshared ]; then
  namespaces=(--mount --net --pid --kill-child)
  [ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
  root=$(mktemp -d)
  trap 'rmdir "$root"' EXIT
  unshare "${namespaces[@]}" "$0" --unshared "$root" "$@"
  exit
fi
root=$2 driver=$3 results=$4
shift 4

mount -t tmpfs -o size=128m,nodev,nosuid fuzz "$root"
mkdir -p "$root"/{tmp,proc,results,kontiki-fuzz/seeds}
for directory in /usr /lib /lib64; do
  [ -d $directory ] || continue
  mkdir "$root$directory"
  mount --bind -o ro $directory "$root$directory"
done
touch "$root/driver"
mount --bind -o ro "$driver" "$root/driver"
mount --bind "$results" "$root/results"
# Backtraces read /proc/self/exe.
mount -t proc -o ro proc "$root/proc"

# libFuzzer samples resident memory once a second. The limit on the address space also catches a single huge allocation.
ulimit -c 0 -v $((4 << 20))
if ! MALLOC_ARENA_MAX=2 RUST_BACKTRACE=1 RUST_LIB_BACKTRACE=0 TMPDIR=/tmp chroot "$root" /driver "$@"; then
  cp "$root/kontiki-fuzz/last-input" "$results"
  exit 1
fi
