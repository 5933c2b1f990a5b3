#!/usr/bin/env bash
# Builds RocksDB's static library once into a cache folder and prints that folder.
# usage: tools/rocksdb.sh [--quick] [RUST_TARGET]
#
# --quick builds it without optimization, for the quick build.
#
# RocksDB is 350 C++ files: minutes of compiling that cargo would repeat for each profile and each
# target directory. The folder's name holds the version, the flags and the CRC32C dispatch, so a change of any builds
# a new one and an old one is never linked by mistake. `librocksdb-sys` links what lies there when
# ROCKSDB_LIB_DIR and ROCKSDB_STATIC are set; without them it builds its bundled copy as usual.
# Most of that time goes into reading the same headers again for each file: here some twenty files at a time are one, as
# RocksDB's own unity build has them all.
set -euo pipefail
level=2
[ "${1:-}" != --quick ] || { level=0 && shift; }
target=${1:-} flags=
here=$(cd "$(dirname "$0")/.." && pwd)
rocksdb_version=0.25.0
sys_version=$(awk '/^name = "librocksdb-sys"/ {getline; gsub(/version = |"/, ""); print}' "$here/Cargo.lock")
: "${sys_version:?Cargo.lock has no librocksdb-sys}"
compiler=c++
clang=$(command -v clang++ || ls /usr/bin/clang++-[0-9]* 2>/dev/null | sort -V | tail -n 1 || true)
[ -n "$clang" ] && compiler=$clang
dispatch=$here/tools/rocksdb-crc32c.cc
key=$(printf '%s' "$compiler|lz4|O$level|together" | cat - "$dispatch" | sha256sum | cut -c1-12)
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
folder=$cache/rocksdb-$sys_version-$key${target:+-$target}

if [ ! -f "$folder/librocksdb.a" ]; then
  echo "building RocksDB $sys_version into $folder (once; it takes minutes)" >&2
  work=$cache/build-rocksdb.$$
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work/src"
  # The crate's own sources and flags, with another list of files.
  manifest=$(cd "$here" && cargo metadata --quiet --format-version 1 --locked | grep -o '"[^"]*/librocksdb-sys-[^"/]*/Cargo.toml"' | head -n 1 | tr -d '"')
  cp -r "$(dirname "$manifest")" "$work/sys"
  grep . "$work/sys/rocksdb_lib_sources.txt" | grep -v build_version | sed 's/.*/#include "&"/' | split --lines 22 --additional-suffix .cc - "$work/sys/rocksdb/together-"
  # Everything is compiled for the baseline instruction set, and CRC32C selects faster instructions at run time.
  if [[ ${target:-$(uname -m)} = x86_64* ]]; then
    sed -i '\|"util/crc32c.cc"|d' "$work"/sys/rocksdb/together-*
    cp "$dispatch" "$work/sys/rocksdb/together-crc32c.cc"
  else
    # These only enable intrinsics, which RocksDB calls after checking the CPU.
    flags=-Ctarget-feature=+crc,+aes
  fi
  (cd "$work/sys/rocksdb" && ls together-*) >"$work/sys/rocksdb_lib_sources.txt"
  cat >"$work/Cargo.toml" <<TOML
[package]
name = "rocksdb-cache"
version = "0.0.0"
edition = "2021"
[dependencies]
rocksdb = { version = "=$rocksdb_version", default-features = false, features = ["bindgen-runtime", "lz4"] }
librocksdb-sys = "=$sys_version"
[patch.crates-io]
librocksdb-sys = { path = "sys" }
[profile.release]
opt-level = $level
[workspace]
TOML
  : >"$work/src/lib.rs"
  (cd "$work" && env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC -u CARGO_TARGET_DIR \
    CXX="$compiler" RUSTFLAGS="$flags" \
    cargo build --release --quiet ${target:+--target "$target"} --target-dir "$work/target" >&2)
  built=$(find "$work/target/$target/release/build" -name librocksdb.a | head -n 1)
  mkdir -p "$folder"
  cp "$built" "$folder/librocksdb.a.$$"
  mv "$folder/librocksdb.a.$$" "$folder/librocksdb.a"
fi
echo "$folder"
