#!/usr/bin/env bash
# Unpacks Debian's containerd, runc, crun and CNI plugins into a cache directory and prints that directory: the programs are in
# usr/bin and the plugins in usr/lib/cni. The packages are not installed, because containerd's would start a service and
# conflicts with Docker's containerd.io.
set -euo pipefail
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
packages=(containerd runc crun containernetworking-plugins libyajl2)
directory=$cache/container-tools-$(sha256sum <"${BASH_SOURCE[0]}" | cut -c1-12)
mkdir -p "$cache"
# Test programs run in parallel; only the first one downloads.
exec 9>"$directory.lock"
flock 9
if [ ! -e "$directory/complete" ]; then
  if ! command -v apt-get >/dev/null 2>&1 || ! command -v dpkg-deb >/dev/null 2>&1; then
    echo "the containerd and CNI tests need these packages of Debian or Ubuntu: ${packages[*]}" >&2
    exit 1
  fi
  echo "downloading ${packages[*]} into $directory (once)" >&2
  rm -rf "$directory"
  mkdir -p "$directory/packages"
  cd "$directory/packages"
  download() { apt-get download -qq -o APT::Sandbox::User=root "${packages[@]}" >&2; }
  download || { apt-get update -qq >&2 && download; }
  for package in *.deb; do dpkg-deb -x "$package" "$directory"; done
  cd "$directory"
  rm -r packages
  # A local node mounts only the directory of a program, so usr/bin holds all that the programs need.
  [ ! -e usr/sbin/runc ] || cp --remove-destination usr/sbin/runc usr/bin/runc
  mkdir usr/bin/crun.d
  mv usr/bin/crun usr/lib/*/libyajl.so.2* usr/bin/crun.d/
  printf '#!/bin/sh\nLD_LIBRARY_PATH=%q exec %q "$@"\n' "$directory/usr/bin/crun.d"{,/crun} >usr/bin/crun
  chmod +x usr/bin/crun
  touch complete
fi
echo "$directory"
