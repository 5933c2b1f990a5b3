#!/usr/bin/env bash
# Packs a kontiki binary for x86-64 or arm64 into an OCI image archive, which Docker and Podman load. It needs neither of them.
#
#   tools/image.sh BINARY DIRECTORY
#
# The base is extracted from Debian's packages, once. KONTIKI_DEBIAN_MIRROR replaces mmdebstrap's default mirror.
# KONTIKI_IMAGE_COMPRESSION=none makes a larger archive faster.
set -euo pipefail
shopt -s inherit_errexit
umask 022
root=$(dirname "$(dirname "$(realpath "${BASH_SOURCE[0]}")")")
[[ $# = 2 && -f $1 && -x $1 ]] || { echo "usage: tools/image.sh BINARY DIRECTORY" >&2 && exit 2; }
architecture=amd64 machine=x86_64 strip=strip run=()
[[ $(readelf --file-header "$1") != *AArch64* ]] || architecture=arm64 machine=aarch64
[ $machine = "$(uname -m)" ] || strip=$machine-linux-gnu-strip run=("qemu-$machine" -L "/usr/$machine-linux-gnu")
version=$("${run[@]}" "$(realpath "$1")" --version | cut -d' ' -f2)
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || date +%s)}
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$2" "$cache" "$work/image/blobs/sha256"

# Extraction runs no package's scripts, so it works for any architecture. The month in the name brings in Debian's updates.
packages=libc6,libgcc-s1,nftables,iproute2,netbase,ca-certificates,busybox
base=$cache/image-base-$architecture-$(date +%Y%m)-$(sha256sum <<<$packages | cut -c1-12).tar
if [ ! -e "$base" ]; then
  # apt in the new root needs this machine's proxy and validity settings.
  apt-config dump | grep -iE '^Acquire::(https?::Proxy|Check-)' >"$work/apt.conf" || true
  mmdebstrap --quiet --variant=extract --architectures=$architecture --include=$packages --aptopt="$work/apt.conf" \
    bookworm "$work/base.tar" ${KONTIKI_DEBIAN_MIRROR:+"$KONTIKI_DEBIAN_MIRROR"} >&2
  tar --extract --file "$work/base.tar" --one-top-level="$work/base" --no-same-owner --exclude=./dev/* \
    --exclude=./etc/{apt,hostname,resolv.conf} --exclude=./usr/share/{locale,man}
  cat "$work"/base/usr/share/ca-certificates/mozilla/*.crt | install -D -m 644 /dev/stdin "$work/base/etc/ssl/certs/ca-certificates.crt"
  for applet in sh cat ls sleep; do ln -s busybox "$work/base/bin/$applet"; done
  mkdir -p "$work"/base/{dev,proc,root,run,sys,tmp,var/lib/kontiki}
  chmod 1777 "$work/base/tmp"
  tar -C "$work/base" --sort=name --owner=0 --group=0 --numeric-owner -cf "$base.$$" .
  mv "$base.$$" "$base"
fi

mkdir -p "$work/own/usr/bin"
$strip -o "$work/own/usr/bin/kontiki" "$1"
chmod 755 "$work/own/usr/bin/kontiki"
install -D -m 644 "$root/LICENSE" "$work/own/usr/share/doc/kontiki/copyright"
install -m 644 "$root/cli/dashboard/web/dist/licenses.txt" "$work/own/usr/share/doc/kontiki/dashboard-licenses.txt"
pack() { tar -C "$1" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -cf "$2" "${@:3}"; }
pack "$work/own" "$work/own.tar" usr

digest() { sha256sum <"$1" | cut -d' ' -f1; }
# blob MEDIA_TYPE: stores standard input, and prints its descriptor.
blob() {
  local name
  cat >"$work/blob"
  name=$(digest "$work/blob")
  jq -cn --arg type "application/vnd.oci.image.$1" --arg digest "sha256:$name" --argjson size "$(stat -c %s "$work/blob")" \
    '{mediaType: $type, digest: $digest, size: $size}'
  mv "$work/blob" "$work/image/blobs/sha256/$name"
}
layer() {
  if [ "${KONTIKI_IMAGE_COMPRESSION:-}" = none ]; then blob layer.v1.tar <"$1"; else gzip --no-name <"$1" | blob layer.v1.tar+gzip; fi
}
layers=$({ layer "$base" && layer "$work/own.tar"; } | jq -cs .)
config=$(jq -cn --arg architecture $architecture --arg base "$(digest "$base")" --arg own "$(digest "$work/own.tar")" '{
  architecture: $architecture, os: "linux", rootfs: {type: "layers", diff_ids: ["sha256:" + $base, "sha256:" + $own]},
  config: {
    Entrypoint: ["kontiki", "up", "--foreground", "--listen=0.0.0.0"], Env: ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"],
    ExposedPorts: {"6443/tcp": {}, "80/tcp": {}, "443/tcp": {}}, Volumes: {"/var/lib/kontiki": {}}
  }}' | blob config.v1+json)
manifest=$(jq -cn --argjson config "$config" --argjson layers "$layers" \
  '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: $layers}' | blob manifest.v1+json)

name=localhost/kontiki:$version
echo '{"imageLayoutVersion": "1.0.0"}' >"$work/image/oci-layout"
jq -c --arg name "$name" '{schemaVersion: 2, manifests: [. + {annotations: {
  "io.containerd.image.name": $name, "org.opencontainers.image.ref.name": $name}}]}' <<<"$manifest" >"$work/image/index.json"
# Docker without the containerd image store reads only this file.
jq -cn --arg name "$name" --argjson config "$config" --argjson layers "$layers" \
  'def path: "blobs/" + (.digest | sub(":"; "/")); [{Config: ($config | path), RepoTags: [$name], Layers: ($layers | map(path))}]' \
  >"$work/image/manifest.json"
archive=$2/kontiki-$version-image-$architecture.tar
pack "$work/image" "$(realpath "$2")/${archive##*/}" oci-layout index.json manifest.json blobs
echo "$archive"
