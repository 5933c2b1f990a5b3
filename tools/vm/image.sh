#!/usr/bin/env bash
# Builds a stock Debian root image into the cache, once, and prints its directory.
#
#   tools/vm/image.sh 12|13 [PACKAGE,...]
#
# The directory holds root.img, vmlinuz, initrd.img and the SSH key of the accounts `root` and `user`. The image has a network
# address, logins and KillUserProcesses=yes. Nothing is prepared for Kontiki: no module is loaded and no sysctl is set.
# KONTIKI_VM_MIRROR replaces mmdebstrap's default mirror.
set -euo pipefail
case ${1:-} in
  12) suite=bookworm ;;
  13) suite=trixie ;;
  *) echo "the Debian release must be 12 or 13, not '${1:-}'" >&2 && exit 2 ;;
esac
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
key=$(cat "${BASH_SOURCE[0]}" - <<<"${2:-}" | sha256sum | cut -c1-12)
image=$cache/vm-debian-$1-$key
mkdir -p "$cache"
exec {lock}>"$cache/vm-debian-$1.lock"
flock "$lock"
if [ -e "$image/complete" ]; then
  echo "$image"
  exit
fi
echo "building a Debian $1 image in $image (once)" >&2
rm -rf --one-file-system "$image"
root=$image/root
files=$image/files

# write PATH LINE...: a file of the guest
write() {
  mkdir -p "$files$(dirname "$1")"
  printf '%s\n' "${@:2}" >"$files$1"
}
write /etc/hostname debian
write /etc/hosts '127.0.0.1 localhost' '127.0.1.1 debian' '::1 localhost ip6-localhost ip6-loopback'
write /etc/fstab '/dev/vda / ext4 defaults 0 0'
write /etc/systemd/network/ethernet.network '[Match]' 'Driver=virtio_net' \
  '[Network]' 'Address=192.0.2.2/24' 'Gateway=192.0.2.1' 'DNS=192.0.2.1'
write /etc/systemd/logind.conf.d/kill.conf '[Login]' 'KillUserProcesses=yes'
write /etc/sudoers.d/user 'user ALL=(ALL) NOPASSWD: ALL'
# A small initramfs is faster to build and to boot.
write /etc/initramfs-tools/conf.d/small 'MODULES=list' 'RESUME=none'
write /usr/share/initramfs-tools/modules.d/virtio virtio_pci virtio_blk ext4

# apt in the new root needs this machine's proxy and validity settings.
apt-config dump | grep -iE '^Acquire::(https?::Proxy|Check-)' >"$image/apt.conf" || true
packages=linux-image-amd64,systemd-sysv,systemd-resolved,libpam-systemd,dbus,udev,kmod,procps,nftables,iproute2
packages+=,openssh-server,sudo,curl${2:+,$2}
# The mount namespace keeps mmdebstrap's mounts off this machine even if it is interrupted.
# shellcheck disable=SC2016 # mmdebstrap passes the root directory to a hook as $1.
if ! unshare --mount mmdebstrap --mode=root --variant=minbase --architectures=amd64 --include="$packages" \
  --aptopt="$image/apt.conf" --dpkgopt=force-unsafe-io \
  --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
  --essential-hook="sync-in '$files' /" \
  --customize-hook='chroot "$1" useradd --create-home --shell /bin/bash user' \
  --customize-hook='chroot "$1" systemctl enable systemd-networkd systemd-resolved' \
  "$suite" "$root" ${KONTIKI_VM_MIRROR:+"$KONTIKI_VM_MIRROR"} >"$image/build.log" 2>&1; then
  tail -n 30 "$image/build.log" >&2
  echo "mmdebstrap could not build Debian $1; its log is $image/build.log" >&2
  exit 1
fi
ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
# An empty machine ID is generated at each boot, which would hide the journal of the previous boot.
echo "${key}00000000000000000000" >"$root/etc/machine-id"

ssh-keygen -q -t ed25519 -N '' -C test-vm -f "$image/ssh-key"
for home in "$root/root" "$root/home/user"; do
  install -D -m 600 "$image/ssh-key.pub" "$home/.ssh/authorized_keys"
  chown -R --reference="$home" "$home/.ssh"
done

cp "$root"/boot/vmlinuz-* "$image/vmlinuz"
cp "$root"/boot/initrd.img-* "$image/initrd.img"
# The file is sparse. Its size keeps the kubelet's disk thresholds out of reach.
mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=1 -d "$root" "$image/root.img" 32G >&2
rm -rf --one-file-system "$root" "$files" "$image/apt.conf"
touch "$image/complete"
echo "$image"
