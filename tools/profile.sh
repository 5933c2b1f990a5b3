#!/usr/bin/env bash
# Prints rustc's flags for profile-guided optimization: hot server code is optimized for speed, the rest for size. `make profile`
# records the profile. Its symbol names are specific to one version of rustc; other versions compile without it.
# The names match only in a build with tools/profile/rustc.sh as RUSTC_WRAPPER.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
version=$(rustc --version | cut -d' ' -f2)
profile=$here/profile/rustc-$version.profdata.gz
if [ ! -f "$profile" ]; then
  echo "there is no profile for rustc $version: servers will need a quarter more processor time. \`make profile\` takes one" >&2
  exit 0
fi
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
# Cargo recompiles when flags change, so the path depends on the file's content and not on the checkout's location.
file=$cache/profile-$(sha256sum "$profile" | cut -c1-12).profdata
if [ ! -f "$file" ]; then
  mkdir -p "$cache"
  gzip -dc "$profile" >"$file.$$"
  mv "$file.$$" "$file"
fi
# Functions that changed after the recording are compiled without profile data, which needs no warning.
echo "-Cprofile-use=$file -Cllvm-args=-no-pgo-warn-mismatch"
