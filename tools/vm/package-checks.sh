# The checks of `tools/test-vm.sh --package`: the Debian package, `kontiki install` and `kontiki uninstall`. See checks.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
# shellcheck disable=SC2016 # Scripts in single quotes are expanded in the guest.

vip=192.0.2.10
install_server="kontiki install server --cluster-init --control-plane-vip $vip --registries-file /etc/registries.yaml"
bare_binary=/home/user/kontiki
outside_server=https://$gateway:7443

# The unit pulls in systemd's wait for the network, and dpkg keeps records. Neither belongs to Kontiki. The state is recorded
# with the package installed, so its binary is checked separately.
system_leftovers="$allowed_leftovers"'|wait-online\.service$|^file /var/lib/dpkg/|^file /usr/bin/kontiki$'
kept_data='|^file /(etc/kontiki(/server\.yaml|/member-[0-9a-f]+\.json)?$|var/lib/kontiki|var/log/(pods|containers))'

# Compression would only cost time under emulation.
build_package() {
  DPKG_DEB_COMPRESSOR_TYPE=none "$tools/dist.sh" "$binary" "$work/dist"
  (cd "$work/dist" && sha256sum --check SHA256SUMS)
  prints 'bin/kontiki.*kontiki-agent\.service.*kontiki-server\.service.*completions/kontiki' tar -tzf "$work"/dist/*.tar.gz
  mkdir -p "$work/files/usr/local/share"
  ln -s "$work"/dist/*.deb "$work/files/usr/local/share/package.deb"
}

# Objects of other programs that resemble a node's. The state comparisons prove that they stay.
create_foreign_state() {
  guest "mkdir -p /srv/host/shared/disk; mount -t tmpfs disk /srv/host/shared/disk; touch /srv/host/shared/{file,disk/file}
    nft add table inet kontiki-of-the-operator; ip route add 10.244.200.0/24 via $gateway"
}

install_package() {
  guest "mv /usr/local/bin/kontiki $bare_binary; dpkg --install /usr/local/share/package.deb"
  guest 'systemd-analyze verify --man=no kontiki-server.service kontiki-agent.service; ! systemctl is-active kontiki-server'
  guest 'test -s /usr/share/bash-completion/completions/kontiki'
  create_foreign_state
  record_state
}

# no_trace [REGEX]: kernel parameters keep their values until the next boot, and namespace IDs differ after one.
no_trace() {
  deadline=$((deadline / 3)) eventually state_is_unchanged "$system_leftovers${1:-}" process cgroup unit mount firewall network file
}

failed_installation_is_undone() {
  prints 'expected KEY=VALUE' guest '! kontiki install server --cluster-init --node-labels x 2>&1'
  prints 'No server or agent is installed' guest 'kontiki uninstall'
  prints "did not start: this machine does not have the server's address" \
    guest '! kontiki install server --cluster-init --advertise-address 192.0.2.77 2>&1'
  guest '! systemctl is-enabled kontiki-server && ! systemctl is-active kontiki-server && kontiki uninstall --purge'
  no_trace
}

server_is_installed() {
  prints "kontiki install server --join https://$vip:6443 --token K1\..*kontiki install agent --join" guest "$install_server"
  prints '/var/lib/kontiki/server/store' guest 'systemctl show --value --property=RequiresMountsFor kontiki-server'
  prints '^600$' guest 'stat -c %a /etc/kontiki/server.yaml'
  prints '^(/usr)?/lib/' guest 'systemctl show --value --property=FragmentPath kontiki-server'
  guest 'cat /etc/kontiki/admin.kubeconfig' >"$work/kubeconfig"
  prints 'debian +Ready' kubectl get nodes
}

# Through the LoadBalancer Service and the hostPort.
web_responds() {
  local port
  for port in 80 8080; do
    eventually prints 'Welcome to nginx!' bounded "$test_files/tools/bin/busybox" wget -q -O - "http://$guest_address:$port/"
  done
}

container_processes() { guest 'pgrep --oldest --exact nginx; pgrep --full "^sleep 86400"'; }

deploy_web() {
  eventually kubectl apply -f "$tools/vm/web.yaml"
  kubectl wait --for=condition=Ready --timeout="${deadline}s" pod/web
  web_responds
  kubectl exec web -c nginx -- sh -c 'echo stored >/data/file'
  container_processes >"$work/processes"
}

node_usage_is_reported() { eventually prints 'debian +[1-9][0-9]*m +[0-9]+% +[1-9][0-9]*Mi' kubectl top nodes; }

containers_are_the_same() {
  eventually prints $'^536870912\n50000 100000$' kubectl exec web -c nginx -- cat /sys/fs/cgroup/{memory,cpu}.max
  prints '^0 0$' kubectl get pod web -o 'jsonpath={..restartCount}'
  container_processes | diff "$work/processes" -
  web_responds
}

# systemd resets the cgroup controllers that no unit needs once it starts a unit after a reload.
restart_keeps_containers() {
  guest "systemctl stop kontiki-$role; systemctl daemon-reload; systemd-run --quiet --wait --property=MemoryMax=64M true"
  web_responds
  guest "systemctl start kontiki-$role; systemctl restart kontiki-$role"
  containers_are_the_same
}

upgrade_keeps_containers() {
  local main_pid='systemctl show --value --property=MainPID kontiki-server' before
  before=$(guest "$main_pid")
  guest 'dpkg --install /usr/local/share/package.deb'
  eventually guest "[ \$($main_pid) != $before ]; systemctl is-active kontiki-server"
  containers_are_the_same
}

failed_change_is_undone() {
  prints 'has only one role' guest "! kontiki install agent --join $outside_server 2>&1"
  prints 'cannot become other.*previous configuration was restored' guest "! $install_server --node-name other 2>&1"
  guest '! grep other /etc/kontiki/server.yaml'
  containers_are_the_same
}

volume_is_kept() { eventually prints '^stored$' kubectl exec web -c nginx -- cat /data/file; }

reboot_keeps_the_pod() {
  reboot_guest
  if grep -a 'Waiting for process' "$work/console.log"; then return 1; fi
  create_foreign_state
  web_responds
  volume_is_kept
}

# SIGKILL leaves the addresses that a server releases when it stops.
uninstall_keeps_data() {
  kubectl apply -f "$tools/vm/other-nodes.yaml"
  eventually prints "10\.244\.[12]\.0/24 via $gateway" guest 'ip route'
  eventually guest 'ip link show kontiki-pods; nft list table ip kontiki-policies'
  prints 'Kept /var/lib/kontiki' guest 'systemctl kill --kill-whom=main --signal=KILL kontiki-server; kontiki uninstall'
  no_trace "$kept_data"
}

reinstallation_finds_the_data() {
  prints 'kontiki token create' guest "$install_server"
  web_responds
  volume_is_kept
}

package_removal_uninstalls() {
  guest 'dpkg --remove kontiki; test ! -e /usr/bin/kontiki'
  no_trace "$kept_data"
}

purge_leaves_no_trace() {
  local mount_point=/var/lib/kontiki/agent/kubelet/local-volumes/mounted
  guest "mkdir $mount_point; mount --bind /srv/host $mount_point"
  prints "$mount_point is a mount point" guest "! $bare_binary uninstall --purge 2>&1"
  guest "umount $mount_point; $bare_binary uninstall --purge"
  rm "$work/kubeconfig"
  no_trace
  guest 'dpkg --purge kontiki'
  prints '^$' guest "find / -xdev -name '*kontiki*' ! -path $bare_binary"
}

start_outside_server() {
  "$binary" server --cluster-init --disable-agent --name outside --advertise-address "$gateway" --secure-port "${outside_server##*:}" \
    --data-dir "$work/outside" --write-kubeconfig "$work/kubeconfig" >"$work/outside.log" 2>&1 &
  eventually grep 'kontiki agent --join' "$work/outside.log"
}

agent_is_installed() {
  local token install="$bare_binary install agent --join $outside_server --registries-file /etc/registries.yaml"
  token=$("$binary" token create --kubeconfig "$work/kubeconfig")
  "$binary" token delete --kubeconfig "$work/kubeconfig" "$token"
  prints 'did not start: cannot join .*token' guest "! $install --token $token 2>&1"
  token=$("$binary" token create --kubeconfig "$work/kubeconfig")
  prints 'The agent debian is ready' guest "KONTIKI_TOKEN=$token $install"
  prints 'debian +Ready' kubectl get nodes
  guest 'ps -eo args; systemctl cat kontiki-agent; systemctl show kontiki-agent; journalctl -u kontiki-agent' >"$work/visible"
  grep '^/usr/local/lib/kontiki/kontiki agent' "$work/visible"
  if grep -F "${token##*.}" "$work/visible"; then return 1; fi
}

local_cluster_is_spared() {
  local scope=/sys/fs/cgroup/system.slice/kontiki-kontiki.scope
  local pod_processes="find $scope -path '*/kubepods/*' -name cgroup.procs -exec cat {} + | sort | grep ."
  guest "$bare_binary up --servers 1 --agents 0 --registries /etc/registries.yaml"
  guest 'cat /root/.kube/config' >"$work/kubeconfig"
  eventually kubectl run client --image=nginx:1.21 --command -- sleep 3600
  kubectl wait --for=condition=Ready --timeout="${deadline}s" pod/client
  guest "$pod_processes" >"$work/processes"
  prints 'kubectl delete node debian' guest "$bare_binary uninstall --purge"
  in_client sleep 0
  guest "$pod_processes" | diff "$work/processes" -
  guest "$bare_binary status; $bare_binary down"
  rm "$work/kubeconfig"
  no_trace
}
