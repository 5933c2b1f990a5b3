#!/usr/bin/env bash
# Tests a kontiki binary in a stock Debian virtual machine. See "The virtual machine test" in CONTRIBUTING.md.
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
shopt -s inherit_errexit
tools=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
PATH=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}/tools/bin:$PATH

usage() {
  cat <<'TEXT'
usage: tools/test-vm.sh [OPTION...] BINARY [FLAG...]

  --debian 12|13  Debian release of the guest (default 12)
  --short         run the short form, on a one-node cluster
  --package       test the Debian package, `kontiki install` and `kontiki uninstall` instead of `kontiki up`
  --containerd    test `kontiki install` on containerd with the systemd cgroup driver instead of `kontiki up`
  --wireguard     test `--pod-network wireguard` with a capture of the nodes' link
  --anywhere      test an ordinary user's cluster, and the image under Podman
  --keep-going    continue after a failed check, unless later checks depend on it
  --debug         open a root shell in the guest when a check fails
  --shell         run no checks: boot and open a root shell in the guest
  FLAG...         flags for `kontiki up`, replacing the default cluster size
TEXT
}

# skip REASON: tools/test counts this exit status as a skip.
skip() {
  echo "the virtual machine test cannot run: $1" >&2
  exit 77
}

# The path of a new user, from `up` to `down`.
first_session() {
  require "up from a login that ends" up_from_login
  check "the cluster stays in its scope; firewall and sysctls are unchanged" host_is_untouched
  require "the nginx example rolls out" deploy_nginx
  check "nginx answers behind its Service" service_answers
  check "a pod fetches a page from outside by name" outside_answers
}

# start_round first|second: the guest's kernel has AppArmor, but only the second cluster finds a parser.
start_round() {
  section "$1 cluster"
  if [ "$1" = first ]; then
    first_session
    check "without apparmor_parser, pods run unconfined with a warning" missing_parser_is_reported
  else
    require "install apparmor_parser" install_apparmor_parser
    first_session
    check "the default AppArmor profile confines" apparmor_confines
  fi
}

tear_down() {
  require "down" down
  check "down leaves nothing behind" nothing_is_left
}

short() {
  require "the guest is a stock host" host_is_stock
  for round in first second; do
    start_round "$round"
    tear_down
  done
}

full() {
  require "the guest is a stock host" host_is_stock
  check "status and down without a cluster" no_cluster_is_reported
  for round in first second; do
    start_round "$round"
    check "cluster DNS" cluster_dns_answers
    check "exec" exec_works
    check "limits" limits_are_set
    check "the cluster and its limits survive daemon-reload" survives_daemon_reload
    check "OOM kill" oom_kill_is_reported
    check "kubectl top" top_reports_usage
    check "cAdvisor's disk metrics" disk_io_is_reported
    check "NetworkPolicy" network_policy_is_enforced
    check "a hostPath write stays off the host" host_path_stays_in_the_node
    tear_down
  done

  section "a host set up like Docker's"
  require "FORWARD policy DROP and br_netfilter" configure_like_docker
  first_session
  check "NetworkPolicy" network_policy_is_enforced

  section "reboot"
  require "reboot with the cluster running" reboot_with_cluster
  require "up from a login that ends" up_from_login
  check "the objects are kept" objects_are_kept
  check "the pods run again" pods_run_again
  check "nginx answers behind its Service" service_answers
  check "a pod fetches a page from outside by name" outside_answers
  tear_down
}

package() {
  local role=server
  require "the guest is a stock host" host_is_stock
  require "the package is installed and starts nothing" install_package
  check "a failed installation reports its cause and is undone" failed_installation_is_undone

  section "a server from the package"
  require "install server --cluster-init" server_is_installed
  require "a pod serves through a LoadBalancer Service and a hostPort" deploy_web
  check "kubectl top nodes" node_usage_is_reported
  check "stopping and restarting the unit keeps the containers" restart_keeps_containers
  check "upgrading the package keeps the containers" upgrade_keeps_containers
  check "a failed change of flags is undone and keeps the containers" failed_change_is_undone
  require "the pod and its volume return after a reboot" reboot_keeps_the_pod
  check "uninstall leaves only the data" uninstall_keeps_data
  require "a new installation finds the data" reinstallation_finds_the_data
  check "removing the package leaves only the data" package_removal_uninstalls
  check "uninstall --purge enters no mount and leaves no trace" purge_leaves_no_trace

  section "an agent from a bare binary"
  role=agent
  require "start a server outside the guest" start_outside_server
  require "install agent --join; the token stays private" agent_is_installed
  require "a pod serves through a LoadBalancer Service and a hostPort" deploy_web
  check "stopping and restarting the unit keeps the containers" restart_keeps_containers
  check "uninstall --purge spares a local cluster and leaves no trace" local_cluster_is_spared
}

containerd() {
  require "the guest is a stock host" host_is_stock
  require "containerd starts" start_containerd
  require "install server --container-runtime-endpoint; the node adopts the systemd driver" server_runs_on_containerd
  require "the nginx example rolls out" deploy_nginx
  check "nginx answers behind its Service" service_answers
  check "exec" exec_works
  check "pods are in slices, whose limits survive daemon-reload" pods_are_in_slices
  check "a resize and a deletion reach the slice" slice_is_resized_and_removed
  check "OOM kill" oom_kill_is_reported
  check "kubectl top pods" pod_usage_is_reported
  check "the node reports a stopped containerd and keeps its containers" containerd_restart_keeps_containers
  check "uninstall removes the pods" uninstall_removes_the_pods
}

wireguard() {
  require "two nodes with a pod each, connected by VXLAN" start_vxlan_cluster
  check "a capture of their link shows the pods' payload" payload_is_visible
  require "switch to WireGuard" switch_to_wireguard
  check "a capture of their link shows no payload" payload_is_encrypted
  check "the same after a node has rebooted, with a new key" key_is_replaced
  check "status names a blocked port" blocked_port_is_reported
}

anywhere() {
  section "an ordinary user"
  require "up without root, from a login that ends" up_without_root
  require "the demo rolls out" deploy_demo
  check "its node port answers" demo_answers
  check "a memory limit is enforced" user_limit_is_enforced
  check "a new supervisor adopts the nodes" user_supervisor_is_replaced
  require "down leaves no process and no file" down_without_root

  section "a container"
  require "Podman loads the image" load_image
  local namespace
  for namespace in private host; do
    require "it runs in a $namespace cgroup namespace" run_container
    require "kubectl and an Ingress work through published ports" container_serves
    check "the data survives a restart at another address" container_keeps_its_data
    require "remove it" remove_container
  done
}

arguments=("$@")
debian=12 scenario=full keep_going='' debug=''
while [[ ${1:-} == -* ]]; do
  case $1 in
    --debian) debian=${2:?--debian needs a release} && shift ;;
    --short) scenario=short ;;
    --package) scenario=package ;;
    --containerd) scenario=containerd ;;
    --wireguard) scenario=wireguard ;;
    --anywhere) scenario=anywhere ;;
    --shell) scenario=shell ;;
    --keep-going) keep_going=1 ;;
    --debug) debug=1 ;;
    -h | --help) usage && exit ;;
    *) echo "unknown option $1" >&2 && usage >&2 && exit 2 ;;
  esac
  shift
done
[ $# -gt 0 ] || { usage >&2 && exit 2; }
[[ -f $1 && -x $1 ]] || { echo "$1 is not an executable file" >&2 && exit 2; }
binary=$(realpath "$1")
up_flags=("${@:2}")
[[ $# -gt 1 || $scenario != short && $scenario != anywhere ]] || up_flags=(--servers 1 --agents 0)

# The script runs itself again as PID 1 of new namespaces. The test reaches no other network, and none of its processes outlives it.
if [ -z "${KONTIKI_VM_WORK:-}" ]; then
  unshare --net true || skip "it needs root with permission to create namespaces"
  [ "$(uname -m)" = x86_64 ] || skip "it needs an x86-64 machine"
  [ -c /dev/net/tun ] || skip "it needs /dev/net/tun"
  for program in qemu-system-x86_64 mmdebstrap mke2fs dnsmasq ssh kubectl; do
    command -v "$program" >/dev/null || skip "it needs $program"
  done
  packages=
  [ "$scenario" != anywhere ] || packages=uidmap,dbus-user-session,podman,crun,netavark,iptables
  KONTIKI_VM_IMAGE=$("$tools/vm/image.sh" "$debian" "$packages")
  KONTIKI_TEST_FILES=$("$tools/test-files.sh")
  [ "$scenario" != containerd ] || KONTIKI_CONTAINER_TOOLS=$("$tools/container-tools.sh")
  [[ $scenario != short && $scenario != full ]] || KONTIKI_VM_PARSER=$("$tools/vm/apparmor-parser.sh")
  KONTIKI_VM_WORK=$(mktemp -d)
  trap 'rm -rf "$KONTIKI_VM_WORK"' EXIT
  if [ "$scenario" = anywhere ]; then
    mkdir -p "$KONTIKI_VM_WORK/files/usr/local"
    archive=$(KONTIKI_IMAGE_COMPRESSION=none "$tools/image.sh" "$binary" "$KONTIKI_VM_WORK")
    mv "$archive" "$KONTIKI_VM_WORK/files/usr/local/image.tar"
  fi
  export KONTIKI_VM_IMAGE KONTIKI_VM_PARSER KONTIKI_TEST_FILES KONTIKI_CONTAINER_TOOLS KONTIKI_VM_WORK
  setpriv --pdeathsig KILL unshare --net --pid --mount-proc --kill-child "$BASH" "${BASH_SOURCE[0]}" "${arguments[@]}"
  exit
fi
trap 'exit 130' INT TERM
image=$KONTIKI_VM_IMAGE test_files=$KONTIKI_TEST_FILES container_tools=${KONTIKI_CONTAINER_TOOLS:-} work=$KONTIKI_VM_WORK
unset {HTTP,HTTPS,ALL}_PROXY {http,https,all}_proxy

source "$tools/vm/runner.sh"
source "$tools/vm/machine.sh"
source "$tools/vm/checks.sh"
source "$tools/vm/package-checks.sh"
source "$tools/vm/containerd-checks.sh"
source "$tools/vm/wireguard-checks.sh"
source "$tools/vm/anywhere-checks.sh"

section "Debian $debian"
[ "$scenario" != package ] || require "build the package" build_package
[ "$scenario" != containerd ] || require "pack containerd" pack_containerd
require "start the servers outside the guest" start_outside
require "boot" boot
require "install the binary" install_binary
case $scenario in
  short) short ;;
  full) full ;;
  package) package ;;
  containerd) containerd ;;
  wireguard) wireguard ;;
  anywhere) anywhere ;;
  shell) open_shell ;;
esac
finish
