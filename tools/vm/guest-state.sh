#!/usr/bin/env bash
# Runs in the guest: prints everything that a cluster could leave behind, one "KIND DETAIL" line each, for comparison with `diff`.
#
#   guest-state.sh [KIND...]    all kinds by default
set -euo pipefail

# Without kernel threads and this script's own session.
process() { ps -N --ppid 2 -p 2 -s "$(($(ps -o sid= -p $$)))" -o cgroup:300,comm --no-headers | tr -s ' '; }
cgroup() { find /sys/fs/cgroup -mindepth 1 -type d -printf '/%P\n'; }
unit() { systemctl list-units --type=service,scope,slice,mount --no-legend --plain --full | cut -d' ' -f1; }
mount() { cut -d' ' -f1-3 /proc/1/mounts; }
namespace() { lsns --noheadings --raw --output TYPE,NS; }
firewall() { nft --stateless list ruleset | cat -n; }
network() {
  ip -4 -brief address
  ip -brief link
  ip -4 route show table all
  ip rule
  ss --no-header --listening --numeric --tcp --udp | tr -s ' ' | cut -d' ' -f1,5
}

# Only settings: read-only entries are counters. Some entries, such as an unset stable_secret, cannot be read.
sysctl() {
  find /proc/sys -path /proc/sys/fs/binfmt_misc -prune -o -type f -perm -u+rw ! -name ns_last_pid -print0 |
    { xargs -0 grep -sH '' || true; } | sed 's/:/ /'
}

# Without the directories that systemd, udev and sudo write to by themselves.
file() {
  local path pruned=()
  for path in /proc /sys /dev/pts /usr/lib /usr/share /var/log/journal /var/lib/{sudo,systemd} /run/{log,sudo,udev,user} \
    /run/systemd/{journal,netif,resolve,sessions,units,users} '*/systemd-private-*'; do
    pruned+=(-path "$path" -prune -o)
  done
  find / -ignore_readdir_race "${pruned[@]}" -print
}

[ $# -gt 0 ] || set -- process cgroup unit mount namespace firewall network sysctl file
for kind in "$@"; do
  "$kind" | sed "s/^/$kind /" | LC_ALL=C sort -u
done
