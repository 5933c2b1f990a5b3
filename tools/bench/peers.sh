#!/usr/bin/env bash
# Fetches a peer or a load generator of the benchmarks into the cache (once), and prints its path. The peers are for x86-64.
# usage: tools/bench/peers.sh kube-apiserver|kube-scheduler|kube-proxy|coredns|dnsperf|traefik|haproxy|h2load
set -euo pipefail
tools=$(cd "$(dirname "$0")/.." && pwd)
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
program=${1:-}

# fetch DIRECTORY FUNCTION [ARGUMENT...]: runs the function in a staging directory, which becomes DIRECTORY if the function succeeds.
fetch() {
  directory=$cache/$1
  [ ! -x "$directory/$program" ] || return 0
  echo "fetching $1 into $directory (once)" >&2
  mkdir -p "$cache"
  staging=$(mktemp -d -p "$cache")
  trap 'rm -rf "$staging"' EXIT
  (cd "$staging"; "${@:2}" >&2)
  mv -T "$staging" "$directory"
}

# This package has conda's older format, which tools/conda-forge.sh does not unpack.
coredns_package=coredns-1.8.4-ha8f183a_0
unpack_coredns() {
  curl -fsSL --retry 3 -o package "https://conda.anaconda.org/conda-forge/linux-64/$coredns_package.tar.bz2"
  sha256sum --check --quiet <<<"c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e  package"
  tar -xjf package --strip-components=1 bin/coredns
  rm package
}

# Debian's packages are unpacked, not installed.
unpack_debian() {
  local package
  apt-get download -qq -o APT::Sandbox::User=root "$@"
  for package in *.deb; do dpkg-deb -x "$package" .; rm "$package"; done
  cat >"$program" <<'WRAPPER'
#!/bin/sh
here=$(dirname "$0")
LD_LIBRARY_PATH=$(echo "$here"/usr/lib/*-linux-gnu) exec "$here"/usr/*bin/"${0##*/}" "$@"
WRAPPER
  chmod +x "$program"
}

unpack_with_dependencies() {
  local missing
  mapfile -t missing < <(apt-get install --simulate --no-install-recommends "$1" | awk '/^Inst lib/ {print $2}')
  unpack_debian "$1" "${missing[@]}"
}

case $program in
  kube-apiserver | kube-scheduler)
    directory=$("$tools/conda-forge.sh" "$program" kubernetes-server-1.34.3-h6950dcc_0 \
      631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907) ;;
  kube-proxy)
    directory=$("$tools/conda-forge.sh" "$program" kubernetes-node-1.34.3-h6950dcc_0 \
      d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16) ;;
  coredns) fetch $coredns_package unpack_coredns ;;
  dnsperf) fetch dnsperf unpack_debian dnsperf libldns3 ;;
  traefik)
    directory=$("$tools/conda-forge.sh" "$program" traefik-3.7.1-h1266ff2_0 \
      3b807f754028a8c3df7e3f3abc88c441b33dc6d85601ec14faaca91b106a448a) ;;
  haproxy) fetch haproxy unpack_with_dependencies haproxy ;;
  h2load) fetch h2load unpack_with_dependencies nghttp2-client ;;
  *) echo "usage: $0 kube-apiserver|kube-scheduler|kube-proxy|coredns|dnsperf|traefik|haproxy|h2load" >&2; exit 1 ;;
esac
echo "$directory/$program"
