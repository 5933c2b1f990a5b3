#!/usr/bin/env bash
# Fetches SeaweedFS, the S3 server of the backup tests, into the cache (77 MB, once) and prints the directory that holds `weed`.
# Prints nothing on other machines than x86-64, where that test is skipped.
set -euo pipefail
package=seaweedfs-4.18-hfc2019e_0
checksum=9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/$package
[ "$(uname -m)" = x86_64 ] || exit 0
if [ ! -x "$directory/weed" ]; then
  echo "fetching SeaweedFS into $directory (once)" >&2
  mkdir -p "$directory"
  staging=$(mktemp -d -p "$directory")
  trap 'rm -rf "$staging"' EXIT
  curl -fsSL --retry 3 -o "$staging/package" "https://conda.anaconda.org/conda-forge/linux-64/$package.conda"
  sha256sum --check --quiet <<<"$checksum  $staging/package" >&2
  unzip -p "$staging/package" "pkg-$package.tar.zst" | tar --zstd -x -C "$staging" bin/weed
  mv "$staging/bin/weed" "$directory/weed"
fi
echo "$directory"
