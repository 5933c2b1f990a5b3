#!/usr/bin/env bash
# Prints rustc's flags for a binary that is fast at what servers do often, and small in the rest. What that is says a profile that
# `make profile` has taken. It names functions as one version of rustc does; another version compiles without it.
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
# Cargo compiles anew when flags change: the name says what is in the file, and not where the checkout lies.
file=$cache/profile-$(sha256sum "$profile" | cut -c1-12).profdata
if [ ! -f "$file" ]; then
  mkdir -p "$cache"
  gzip -dc "$profile" >"$file.$$"
  mv "$file.$$" "$file"
fi
# Functions that have changed since are compiled as if nothing was known of them, which is no reason for a warning.
echo "-Cprofile-use=$file -Cllvm-args=-no-pgo-warn-mismatch"
