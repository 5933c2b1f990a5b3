# The guest, the servers outside it, and the ways to run commands against it. Part of tools/test-vm.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
#
#   guest 192.0.2.2 --- tap0 192.0.2.1 (gateway, DNS) --- 198.51.100.1 (HTTP server, registry)
#
# The guest reaches the HTTP server and the registry only by its default route and resolves their names only through systemd-resolved.

guest_address=192.0.2.2
gateway=192.0.2.1
outside_address=198.51.100.1
page_host=www.outside.example
page="page $RANDOM from outside the guest"
registry_host=registry.outside.example

ssh_options=(-F /dev/null -i "$image/ssh-key" -o IdentitiesOnly=yes -o IdentityAgent=none -o BatchMode=yes -o LogLevel=ERROR
  -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=30 -o KexAlgorithms=curve25519-sha256)

bounded() { timeout --foreground --verbose "$deadline" "$@"; }

# guest SCRIPT: runs as root, over the connection that `connect` keeps open.
guest() { bounded ssh -n "${ssh_options[@]}" -S "$work/ssh" "root@$guest_address" "set -e; $1"; }

# login SCRIPT: runs as an ordinary user, in a login session of its own with a terminal.
login() { bounded ssh -n -tt "${ssh_options[@]}" "user@$guest_address" "set -e; $1"; }

# kubectl starts slowly under emulation, so it runs outside the guest, through a forwarded port.
kubectl() { bounded kubectl --kubeconfig "$work/kubeconfig" --cache-dir "$work/kubectl-cache" "$@"; }

open_shell() {
  echo "root shell in the guest; leave it to go on. Start a cluster with: kontiki up --registries /etc/registries.yaml"
  ssh "${ssh_options[@]}" -S "$work/ssh" "root@$guest_address"
}

start_outside() {
  ip link set lo up
  ip address add "$outside_address/32" dev lo
  ip tuntap add tap0 mode tap
  ip address add "$gateway/24" dev tap0
  ip link set tap0 up

  dnsmasq --conf-file=/dev/null --pid-file= --user=root --no-resolv --no-hosts --local=/#/ --listen-address="$gateway" \
    --host-record="$page_host,$registry_host,$outside_address" --log-queries --log-facility="$work/dns.log"

  mkdir "$work/www"
  echo "$page" >"$work/www/index.html"
  "$test_files/tools/bin/busybox" httpd -p "$outside_address:80" -h "$work/www"

  cat >"$work/registry.yaml" <<YAML
version: 0.1
storage: {filesystem: {rootdirectory: "$test_files/registry"}, maintenance: {readonly: {enabled: true}}}
http: {addr: "$outside_address:5000"}
YAML
  "$test_files/tools/usr/bin/docker-registry" serve "$work/registry.yaml" >"$work/registry.log" 2>&1 &
  eventually "$test_files/tools/bin/busybox" wget -q -O - "http://$outside_address:5000/v2/library/nginx/tags/list"
}

# In some nested virtual machines /dev/kvm opens but cannot run a guest. Without a root file system, a working one panics and exits.
kvm_works() {
  timeout --foreground 4 qemu-system-x86_64 -accel kvm -cpu host -m 256 -nodefaults -display none -no-reboot -serial "file:$work/probe.log" \
    -kernel "$image/vmlinuz" -append 'console=ttyS0 quiet panic=-1' </dev/null && grep -q 'Unable to mount root' "$work/probe.log"
}

# The files to install reach the guest as a tar archive on a second disk, which is faster than SSH under emulation.
pack_files() {
  mkdir -p "$work/files/usr/local/bin" "$work/files/etc"
  ln -s "$binary" "$work/files/usr/local/bin/kontiki"
  ln -s "$tools/vm/guest-state.sh" "$tools/vm/guest-logs.sh" "$work/files/usr/local/bin/"
  [ -z "${KONTIKI_VM_PARSER:-}" ] || ln -s "$KONTIKI_VM_PARSER" "$work/files/usr/local/apparmor_parser"
  printf 'mirrors:\n  docker.io:\n    endpoint: ["http://%s:5000"]\n' "$registry_host" >"$work/files/etc/registries.yaml"
  tar -C "$work/files" --dereference --owner=0 --group=0 --mode=a+rX -cf "$work/files.tar" usr etc
}

boot() {
  local accelerator=${KONTIKI_VM_ACCEL:-} cpu
  local kernel=(root=/dev/vda rw console=ttyS0 quiet systemd.show_status=1 mitigations=off)
  # A timer would change files during the test; the other units only make the boot slower.
  kernel+=(systemd.mask={timers.target,getty.target,e2scrub_reap.service,modprobe@drm.service})
  if [ -z "$accelerator" ]; then
    if kvm_works; then accelerator=kvm; else accelerator=tcg; fi
  fi
  case $accelerator in
    kvm) cpu=host ;;
    # With fixed addresses QEMU reuses the code that it translated for earlier processes, which halves the CPU time.
    tcg) cpu=Westmere kernel+=(norandmaps nokaslr no_timer_check) ;;
    *) echo "KONTIKI_VM_ACCEL must be kvm or tcg, not '$accelerator'" >&2 && return 1 ;;
  esac
  pack_files
  # snapshot=on keeps the guest's writes in a temporary file, which lasts across a reboot.
  qemu-system-x86_64 -accel "$accelerator" -cpu "$cpu" -smp "${KONTIKI_VM_CPUS:-2}" -m 4096 -nodefaults -display none -daemonize \
    -serial "file:$work/console.log" -kernel "$image/vmlinuz" -initrd "$image/initrd.img" -append "${kernel[*]}" \
    -drive "file=$image/root.img,format=raw,if=virtio,snapshot=on" -drive "file=$work/files.tar,format=raw,if=virtio,readonly=on" \
    -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile= -device virtio-rng-pci
  connect
  echo "note: $accelerator, $(guest 'uname -sr'), $(guest 'systemctl --version | head -n 1')"
}

# Opens root's SSH connection, which also forwards the API port, and waits for the end of the boot.
connect() {
  eventually open_connection
  prints '^running$' guest 'systemctl is-system-running --wait || systemctl --failed'
}

open_connection() {
  bounded ssh "${ssh_options[@]}" -f -N -M -S "$work/ssh" -L 127.0.0.1:6443:127.0.0.1:6443 -o ExitOnForwardFailure=yes \
    "root@$guest_address" </dev/null >>"$work/ssh.log" 2>&1
}

install_binary() { guest 'tar -C / --no-overwrite-dir --touch -xf /dev/vdb; kontiki --version'; }

reboot_guest() {
  local boot_id
  boot_id=$(guest 'cat /proc/sys/kernel/random/boot_id')
  # The connection may close before the command returns.
  guest 'systemctl reboot' || true
  ssh -F /dev/null -S "$work/ssh" -O exit "$guest_address" || true
  eventually prints 'reboot: Restarting system' cat "$work/console.log"
  connect
  guest "[ \$(cat /proc/sys/kernel/random/boot_id) != $boot_id ]"
}

print_logs() {
  local deadline=60 log
  if [ -e "$work/kubeconfig" ]; then
    echo "--- nodes, pods and warnings"
    kubectl --request-timeout=10s get nodes,pods --all-namespaces -o wide &&
      kubectl --request-timeout=10s get events --all-namespaces --field-selector type=Warning | tail -n 15
  fi
  if [ ! -S "$work/ssh" ] || ! guest guest-logs.sh; then
    tail -v -n 40 "$work/console.log" "$work/ssh.log"
  fi
  for log in dns registry; do
    echo "--- $log server outside the guest"
    tail -n 4 "$work/$log.log"
  done
}
