#!/usr/bin/env bash
# Runs a command in the build environment: the cached RocksDB and tools, the prebuilt shim and the shared target directory.
# usage: tools/env.sh [--tuned] COMMAND [ARGUMENT...]
#
# RocksDB and the shim are optimized only with --tuned, because they are compiled before everything else.
set -euo pipefail
rocksdb_flags=(--quick) shim_profile=quick-shim
[ "${1:-}" != --tuned ] || { rocksdb_flags=() shim_profile=shim && shift; }
cd "$(dirname "$0")/.."
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
ROCKSDB_LIB_DIR=$(tools/rocksdb.sh "${rocksdb_flags[@]}")
# All checkouts share one target directory, so that a new clone reuses what is compiled.
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$cache/target}")
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1 CARGO_TARGET_DIR PATH=$cache/tools/bin:$PATH:/usr/sbin:/sbin

# One checkout at a time owns the directory. Its creation time distinguishes it from an earlier one at the same path.
mkdir -p "$CARGO_TARGET_DIR"
owner=$CARGO_TARGET_DIR/checkout checkout=$(stat -c '%n %W' "$(pwd -P)")
exec 9>>"$owner"
flock --shared 9
while [ "$(<"$owner")" != "$checkout" ]; do
  if ! flock --nonblock 9; then
    echo "waiting for another checkout to finish with $CARGO_TARGET_DIR; set CARGO_TARGET_DIR to use another directory" >&2
    flock --verbose --wait 7200 9 >&2
  fi
  previous=$(<"$owner")
  [ "$(stat -c '%n %W' "${previous% *}" 2>&1)" = "$previous" ] || previous=
  tools/adopt-build.sh "$CARGO_TARGET_DIR" "${previous% *}"
  echo "$checkout" >"$owner"
  flock --shared 9
done

# The binary embeds the shim. Building it here shares it between builds, tests and the lint.
cargo build --locked -p kontiki-shim --profile $shim_profile >&2
KONTIKI_SHIM=$CARGO_TARGET_DIR/$shim_profile/kontiki-shim "$@" 9>&-
