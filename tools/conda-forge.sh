#!/usr/bin/env bash
# Fetches a program of a conda-forge package for x86-64 into the cache (once), and prints the directory that holds it.
# Further packages are the libraries that the program needs; all packages are then unpacked whole.
# usage: tools/conda-forge.sh PROGRAM NAME-VERSION-BUILD SHA256 [NAME-VERSION-BUILD SHA256]...
set -euo pipefail
program=$1
shift
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/$1
members=()
[ $# -gt 2 ] || members=("bin/$program")
mkdir -p "$directory"
exec 9>"$directory/lock"
flock 9
if [ ! -e "$directory/$program.complete" ]; then
  echo "fetching $1 into $directory (once)" >&2
  archive=$directory/package
  trap 'rm -f "$archive"' EXIT
  while [ $# -gt 0 ]; do
    curl -fsSL --retry 3 --max-time 900 -o "$archive" "https://conda.anaconda.org/conda-forge/linux-64/$1.conda"
    sha256sum --check --quiet <<<"$2  $archive" >&2
    unzip -p "$archive" "pkg-$1.tar.zst" | tar --zstd --no-same-owner -x -C "$directory" "${members[@]}"
    shift 2
  done
  touch "$directory/$program.complete"
fi
echo "$directory/bin"
