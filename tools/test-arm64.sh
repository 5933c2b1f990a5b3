#!/usr/bin/env bash
# Packs an arm64 binary and runs the package's files on Debian 12's kernel under QEMU. tools/vm/arm64-init.sh has the checks.
# The guest has no network device and no disk, and ends by itself.
# usage: tools/test-arm64.sh BINARY
set -euo pipefail
tools=$(dirname "$(realpath "$0")")
PATH=$PATH:/usr/sbin:/sbin
[ "$(id -u)" = 0 ] || { echo "the arm64 test needs root" >&2 && exit 77; }
image=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}/vm-arm64-$(sha256sum <"$0" | cut -c1-12)
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
archive() { (cd "$1" && find . | cpio --quiet --create --format=newc); }

# The packages are only unpacked, so this machine runs no arm64 program.
if [ ! -e "$image/vmlinuz" ]; then
  echo "building an arm64 image in $image (once)" >&2
  apt-config dump | grep -iE '^Acquire::(https?::Proxy|Check-)' >"$work/apt.conf" || true
  unshare --mount mmdebstrap --quiet --mode=root --variant=extract --architectures=arm64 --aptopt="$work/apt.conf" \
    --include=linux-image-cloud-arm64,busybox-static,nftables,iproute2,kmod,netbase \
    bookworm "$work/root" ${KONTIKI_VM_MIRROR:+"$KONTIKI_VM_MIRROR"}
  depmod --basedir "$work/root" "$(ls "$work/root/lib/modules")"
  mv "$work"/root/boot/vmlinuz-* "$work/vmlinuz"
  rm -rf "$work"/root/usr/share/{doc,locale,man}
  mkdir -p "$image"
  archive "$work/root" >"$image/root.cpio"
  mv "$work/vmlinuz" "$image/"
fi

DPKG_DEB_COMPRESSOR_TYPE=none "$tools/dist.sh" "$1" "$work/dist" >/dev/null
dpkg-deb --extract "$work"/dist/*_arm64.deb "$work/files"
if readelf --program-headers --wide "$work/files/usr/bin/kontiki" | grep LOAD | grep -v ' 0x10000$'; then
  echo "the binary cannot be loaded with 64 KiB pages" >&2
  exit 1
fi
install "$tools/vm/arm64-init.sh" "$work/files/init"
archive "$work/files" | cat "$image/root.cpio" - >"$work/initrd"

# The Cortex-A53 implements ARMv8.0, the baseline.
timeout 1800 qemu-system-aarch64 -machine virt -cpu cortex-a53 -smp 2 -m 4096 -nodefaults -display none -no-reboot -serial stdio \
  -kernel "$image/vmlinuz" -initrd "$work/initrd" -append 'console=ttyAMA0 quiet panic=-1 mitigations=off norandmaps' \
  </dev/null | tee "$work/console.log"
grep -q '^all checks passed' "$work/console.log"
