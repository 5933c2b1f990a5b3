#!/usr/bin/env bash
# Builds a release from git history into the cache directory, once, and prints the path of its binary.
# It is a debug build, because the upgrade tests need its behaviour and not its speed.
# usage: tools/released-build.sh [VERSION [--commit]]   (--commit only prints the commit of the release)
set -euo pipefail
case ${1:-0.1.0} in
  0.1.0) commit=c8a62c390f7cdb49b48e4b132dc15de1670697b6 ;;
  0.2.0) commit=f6f1eee5fd04c766065e732175aeded795fe3ed5 ;;
  0.3.0) commit=b89954a50725261787777a639da15a96006aa46d ;;
  *) echo "unknown release $1" >&2 && exit 2 ;;
esac
[ "${2:-}" != --commit ] || { echo "$commit" && exit; }
here=$(cd "$(dirname "$0")/.." && pwd)
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/released-${commit:0:8}

mkdir -p "$directory"
exec 9>"$directory/lock"
flock 9
if [ ! -x "$directory/kontiki" ]; then
  if ! git -C "$here" cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "this clone lacks the released commit $commit; run: git fetch --unshallow" >&2
    exit 1
  fi
  echo "building the released commit ${commit:0:8} into $directory (once; several minutes)" >&2
  rm -rf "$directory/source"
  mkdir "$directory/source"
  git -C "$here" archive "$commit" | tar --extract --touch --directory "$directory/source"
  cd "$directory/source"
  ROCKSDB_LIB_DIR=$(tools/rocksdb.sh)
  export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1 CARGO_TARGET_DIR=$directory/target CARGO_PROFILE_DEV_DEBUG=none CARGO_INCREMENTAL=0
  # The binary embeds the release's own shim, which keeps running after an upgrade.
  "${CARGO:-cargo}" build --locked -p kontiki-shim >&2
  cp "$CARGO_TARGET_DIR/debug/kontiki-shim" "$directory/source/kontiki-shim"
  KONTIKI_SHIM=$directory/source/kontiki-shim "${CARGO:-cargo}" build --locked -p kontiki >&2
  mv "$CARGO_TARGET_DIR/debug/kontiki" "$directory/kontiki"
  cd "$directory"
  rm -rf source target
fi
echo "$directory/kontiki"
