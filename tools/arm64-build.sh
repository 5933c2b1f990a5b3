#!/usr/bin/env bash
# Cross-compiles DIRECTORY/kontiki for arm64. It is optimized, but without the profile, which was recorded on x86-64.
# usage: tools/arm64-build.sh DIRECTORY
set -euo pipefail
directory=$(realpath -m "$1")
cd "$(dirname "$0")/.."
target=aarch64-unknown-linux-gnu
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=-I/usr/aarch64-linux-gnu/include
[ -d "$(rustc --print target-libdir --target $target)" ] || rustup target add $target
ROCKSDB_LIB_DIR=$(tools/rocksdb.sh $target)
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1

build() { cargo build --locked --target $target --target-dir "$directory" "$@"; }
build -p kontiki-shim --profile shim
KONTIKI_SHIM=$directory/$target/shim/kontiki-shim build -p kontiki --release
ln -f "$directory/$target/release/kontiki" "$directory/kontiki"
