#!/usr/bin/env bash
# Fetches one program of a conda-forge package for x86-64 into the cache (once), and prints the directory that holds it.
# usage: tools/conda-forge.sh PROGRAM NAME-VERSION-BUILD SHA256
set -euo pipefail
program=$1 package=$2 checksum=$3
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/$package
if [ ! -x "$directory/$program" ]; then
  echo "fetching $package into $directory (once)" >&2
  mkdir -p "$directory"
  staging=$(mktemp -d -p "$directory")
  trap 'rm -rf "$staging"' EXIT
  curl -fsSL --retry 3 -o "$staging/package" "https://conda.anaconda.org/conda-forge/linux-64/$package.conda"
  sha256sum --check --quiet <<<"$checksum  $staging/package" >&2
  unzip -p "$staging/package" "pkg-$package.tar.zst" | tar --zstd -x -C "$staging" "bin/$program"
  mv "$staging/bin/$program" "$directory/$program"
fi
echo "$directory"
