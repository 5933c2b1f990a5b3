#!/usr/bin/env bash
# Extracts Debian 12's apparmor_parser into the cache, once, and prints its path. It also runs on Debian 13.
# It is not in the guest's image, so that the test also covers a host that has AppArmor but no parser.
set -euo pipefail
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
parser=$cache/apparmor-parser-bookworm
if [ ! -x "$parser" ]; then
  mkdir -p "$cache"
  work=$(mktemp -d "$parser.XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
  apt-config dump | grep -iE '^Acquire::(https?::Proxy|Check-)' >"$work/apt.conf" || true
  unshare --mount mmdebstrap --quiet --mode=root --variant=extract --architectures=amd64 --aptopt="$work/apt.conf" \
    --include=apparmor bookworm "$work/root" ${KONTIKI_VM_MIRROR:+"$KONTIKI_VM_MIRROR"} >&2
  mv "$work/root/sbin/apparmor_parser" "$parser"
fi
echo "$parser"
