# The checks that tools/test-vm.sh runs. Each function runs under `set -e`; see runner.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
# shellcheck disable=SC2016 # Scripts in single quotes are expanded in the guest or in a pod.

# What `down` may leave: the user's kubeconfig, without the cluster's entries.
allowed_leftovers='^file /root/\.kube(/config)?$'

in_client() { kubectl exec client -- "$@"; }

record_state() { guest guest-state.sh >"$work/before"; }

# state_is_unchanged IGNORED KIND...: compares the guest with the recorded state, except for lines that match the regex IGNORED.
state_is_unchanged() {
  local ignored=$1 kinds="${*:2}"
  # udev starts and stops its workers by itself.
  ignored+='|^process 0::/system\.slice/systemd-udevd\.service/'
  guest "guest-state.sh $kinds" >"$work/after" || return
  # A kernel module brings new sysctls with it, so only the recorded ones are compared.
  awk 'NR == FNR { known[$1, $2]; next } $1 != "sysctl" || ($1, $2) in known' "$work/before" "$work/after" >"$work/comparable"
  diff --unchanged-line-format= --old-line-format='only before: %L' --new-line-format='only after:  %L' \
    <(grep -E "^(${kinds// /|}) " "$work/before" | grep -vE "$ignored" | sort) <(grep -vE "$ignored" "$work/comparable" | sort)
}

host_is_stock() {
  prints '^cgroup2fs$' guest 'stat -f -c %T /sys/fs/cgroup'
  guest 'grep -x "nameserver 127.0.0.53" /etc/resolv.conf'
  guest '! grep -E "^(overlay|bridge|veth|br_netfilter|nf_nat|tun) " /proc/modules'
  prints '^0$' guest 'cat /proc/sys/net/ipv4/ip_forward'
  eventually prints "$page" guest "curl -sS http://$page_host/"
  record_state
}

no_cluster_is_reported() {
  local absent='no cluster|not exist'
  prints "$absent" guest '! kontiki status 2>&1'
  prints "$absent" guest 'kontiki down 2>&1'
  nothing_is_left
}

# The background process keeps the session's scope alive unless logind kills what the login leaves behind.
up_from_login() {
  login "grep session- /proc/self/cgroup; trap '' HUP; sleep infinity >/dev/null 2>&1 & trap - HUP
    sudo kontiki up --registries /etc/registries.yaml ${up_flags[*]@Q}"
  eventually guest '! ls -d /sys/fs/cgroup/user.slice/user-1000.slice/session-*.scope'
  # logind would stop the user's service manager only after a delay.
  guest 'systemctl stop user-1000.slice user-runtime-dir@1000.service'
  guest 'cat /root/.kube/config' >"$work/kubeconfig"
  eventually guest 'kontiki status'
}

host_is_untouched() {
  local scope
  prints '^yes$' guest 'systemctl show --value --property=Delegate kontiki-kontiki.scope'
  scope=$(guest 'systemctl show --value --property=ControlGroup kontiki-kontiki.scope')
  eventually state_is_unchanged "^cgroup ${scope%/*}$|^(cgroup |process 0::)$scope" process cgroup firewall sysctl
}

deploy_nginx() {
  kubectl apply -f "$tools/../examples/nginx.yaml"
  kubectl expose deployment nginx --port=80
  eventually kubectl run client --image=nginx:1.21 --command -- sh -c 'trap exit QUIT TERM; sleep 86400 & wait'
  kubectl rollout status deployment/nginx
  kubectl wait --for=condition=Ready --timeout="${deadline}s" pod/client
}

service_answers() { eventually prints 'Welcome to nginx!' in_client curl -sS --max-time 20 http://nginx; }

outside_answers() { eventually prints "^$page$" in_client curl -sS --max-time 20 "http://$page_host/"; }

cluster_dns_answers() {
  local address
  address=$(kubectl get service nginx -o 'jsonpath={.spec.clusterIP}')
  prints "Address: $address" in_client nslookup -type=a nginx.default.svc.cluster.local
  prints NXDOMAIN in_client sh -c '! nslookup -type=a missing.default.svc.cluster.local'
}

exec_works() {
  prints '^from standard input$' kubectl exec -i client -- cat <<<'from standard input'
  local status=0
  in_client sh -c 'exit 7' || status=$?
  [ $status = 7 ]
}

missing_parser_is_reported() {
  prints '^unconfined$' in_client cat /proc/1/attr/current
  eventually prints 'pod/client .*runs unconfined.*apparmor_parser' kubectl get events --field-selector reason=AppArmorUnavailable
}

install_apparmor_parser() {
  guest 'cp /usr/local/apparmor_parser /usr/sbin/'
  echo 'file /usr/sbin/apparmor_parser' >>"$work/before"
}

apparmor_confines() {
  local confined='kontiki-default \(enforce\)' pod
  kubectl apply -f "$tools/vm/apparmor.yaml"
  kubectl wait --for=condition=Ready --timeout="${deadline}s" pod/apparmor-unprivileged
  for pod in client apparmor-unprivileged; do
    prints "^$confined.$confined$" kubectl exec "$pod" -- cat /proc/{1,self}/attr/current
  done
  in_client sh -c 'kill -0 1'
  eventually prints "^$confined.denied$" kubectl logs apparmor -c confined
  eventually prints '^unconfined.mounted$' kubectl logs apparmor -c unconfined
  kubectl delete --wait=false -f "$tools/vm/apparmor.yaml"
}

limits_are_set() {
  local pods pod
  pods=$(kubectl get pods -l app=nginx -o name | grep .) || return
  for pod in $pods; do
    prints $'^536870912\n50000 100000$' kubectl exec "$pod" -- cat /sys/fs/cgroup/{memory,cpu}.max || return
  done
}

# After a reload, systemd resets the controllers of any cgroup that is not delegated once it next starts a unit.
survives_daemon_reload() {
  local containers=(get pods -o 'jsonpath={..containerID}') before
  before=$(kubectl "${containers[@]}")
  guest 'systemctl daemon-reload; systemd-run --quiet --wait --property=MemoryMax=64M true; kontiki status'
  limits_are_set
  service_answers
  prints "^$before$" kubectl "${containers[@]}"
}

oom_kill_is_reported() {
  kubectl apply -f "$tools/vm/oom.yaml"
  kubectl wait --for=condition=Ready pod/oom --timeout="${deadline}s"
  # The kill can end this command too.
  kubectl exec oom -- sh -c ': >/tmp/start' || true
  eventually prints '^OOMKilled 137$' kubectl get pod oom -o 'jsonpath={..state.terminated.reason} {..state.terminated.exitCode}'
  kubectl delete pod oom
}

top_reports_usage() {
  eventually prints 'server-1 +[1-9][0-9]*m +[0-9]+% +[1-9][0-9]*Mi' kubectl top nodes
  eventually prints 'nginx-[a-z0-9-]+ +[0-9]+m +[1-9][0-9]*Mi' kubectl top pods
}

# cadvisor_reports NODE SERIES MINIMUM: a series that matches the regex has at least that value.
cadvisor_reports() {
  kubectl get --raw "/api/v1/nodes/$1/proxy/metrics/cadvisor" | grep -E "^$2" |
    awk -v minimum="$3" '{ print } $NF >= minimum { found = 1 } END { exit !found }'
}

disk_io_is_reported() {
  local node cgroup bytes=$((4 << 20)) disk='device="/dev/vda"'
  local container="container=\"client\",$disk"
  node=$(kubectl get pod client -o 'jsonpath={.spec.nodeName}')
  in_client busybox dd if=/dev/zero of=/tmp/written bs=1M count=4 conv=fsync
  guest 'echo 1 >/proc/sys/vm/drop_caches'
  in_client sh -c 'cat /tmp/written >/dev/null'
  for cgroup in "$container" "container=\"\",$disk.*pod=\"client\"" "container=\"\",$disk,id=\"/\""; do
    eventually cadvisor_reports "$node" "container_fs_writes_bytes_total.$cgroup" $bytes
    cadvisor_reports "$node" "container_fs_reads_bytes_total.$cgroup" $bytes
    cadvisor_reports "$node" "container_fs_writes_total.$cgroup" 1
  done
  eventually cadvisor_reports "$node" "container_fs_usage_bytes.$container" $bytes
}

# Prints the HTTP status of each nginx pod as the client sees it; 000 stands for no connection.
nginx_statuses() {
  local addresses
  addresses=$(kubectl get pods -l app=nginx -o 'jsonpath={.items[*].status.podIP}') || return
  in_client sh -c "for address in $addresses; do curl -s -o /dev/null --connect-timeout 2 -w '%{http_code} ' \$address || true; done"
}

network_policy_is_enforced() {
  eventually prints '^200 200 200 $' nginx_statuses
  kubectl apply -f "$tools/vm/network-policy.yaml"
  eventually prints '^000 000 000 $' nginx_statuses
  kubectl label pod client access=granted
  eventually prints '^200 200 200 $' nginx_statuses
  kubectl delete -f "$tools/vm/network-policy.yaml"
}

host_path_stays_in_the_node() {
  kubectl apply -f "$tools/vm/host-path.yaml"
  eventually prints '^Succeeded$' kubectl get pod host-path -o 'jsonpath={.status.phase}'
  prints '^$' guest 'ls -d /etc/from-a-pod /home/user/from-a-pod /opt/cni 2>/dev/null || true'
  kubectl delete pod host-path
}

down() {
  guest 'kontiki down'
  rm "$work/kubeconfig"
}

# Logins and unit state settle asynchronously, but within seconds.
nothing_is_left() {
  guest '! grep -s kontiki /root/.kube/config'
  deadline=$((deadline / 4)) eventually \
    state_is_unchanged "$allowed_leftovers" process cgroup unit mount namespace firewall network sysctl file
}

configure_like_docker() {
  guest 'modprobe -a overlay br_netfilter
    sysctl -w net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
    for family in ip ip6; do
      nft "add table $family filter; add chain $family filter FORWARD { type filter hook forward priority filter; policy drop; }"
    done'
  record_state
}

object_uids() { kubectl get deployment/nginx service/nginx pod/client secret/kept -o 'jsonpath={.items[*].metadata.uid} {..data}'; }

# The state after the boot is the new baseline, except for files on disk: those of the cluster must go with `down`.
reboot_with_cluster() {
  local volatile='^file /(run|dev|tmp)/'
  kubectl create secret generic kept --from-literal=key=value
  object_uids >"$work/objects"
  grep '^file ' "$work/before" | grep -vE "$volatile" >"$work/files-before"
  reboot_guest
  guest '! journalctl --boot=-1 --no-pager _PID=1 | grep -E "kontiki.*(timed out|timeout)"'
  record_state
  { grep -v '^file ' "$work/before" && grep -E "$volatile" "$work/before"; } >>"$work/files-before"
  mv "$work/files-before" "$work/before"
}

objects_are_kept() { object_uids | diff "$work/objects" -; }

# The stored status still says Ready after the boot, so the check counts processes.
pods_run_again() {
  eventually prints '^3$' guest 'pgrep --count --full "^nginx: master"'
  eventually limits_are_set
}
