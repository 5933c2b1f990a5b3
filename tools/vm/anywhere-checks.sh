# The checks of `tools/test-vm.sh --anywhere`. Each function runs under `set -e`; see runner.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
# shellcheck disable=SC2016 # Scripts in single quotes are expanded in the guest.

up_without_root() {
  guest 'loginctl enable-linger user'
  login 'kontiki doctor'
  login "set -o pipefail; kontiki up ${up_flags[*]@Q} 2>&1 | cat"
  guest 'cat /home/user/.kube/config' >"$work/kubeconfig"
  eventually guest '! ls -d /sys/fs/cgroup/user.slice/user-1000.slice/session-*.scope'
  eventually login 'kontiki status'
  guest '! pgrep --uid root kontiki'
}

deploy_demo() {
  eventually kubectl apply -f "$tools/../examples/demo.yaml"
  kubectl rollout status deployment/demo
}

demo_answers() { eventually prints '^Hello from demo-' guest 'curl -sS --max-time 20 localhost:30080'; }

user_limit_is_enforced() {
  bounded ssh "${ssh_options[@]}" "user@$guest_address" 'kontiki image import --tag nginx:1.21 -' <"$test_files/nginx.tar"
  oom_kill_is_reported
}

user_supervisor_is_replaced() {
  local restarts='jsonpath={.items[*].status.containerStatuses[0].containerID}' before
  before=$(kubectl get pods -l app=demo -o "$restarts")
  login 'kill -9 $(cat .local/share/kontiki/clusters/kontiki/supervisor.pid)'
  eventually login 'kontiki up'
  demo_answers
  [ "$(kubectl get pods -l app=demo -o "$restarts")" = "$before" ]
}

down_without_root() {
  login 'kontiki down'
  eventually guest '! pgrep kontiki'
  prints '^$' guest 'find /home/user ! -user user; find /sys/fs/cgroup -name "kontiki*"; ls -A /home/user/.local/share/kontiki/clusters'
}

load_image() { guest 'podman load --input /usr/local/image.tar'; }

run_container() {
  guest "podman run --detach --name kontiki --privileged --cgroupns $namespace -p 6443:6443 -p 80:80 \
    \$(podman images --quiet) ${up_flags[*]@Q}"
  wait_for_container
}

wait_for_container() {
  # A `podman exec` during the start adds a process to the container's root cgroup.
  eventually guest 'podman exec kontiki kontiki status || [ -z "$(podman ps --quiet)" ]' || true
  guest 'podman logs kontiki; podman exec kontiki kontiki status'
  eventually prints 'client-key-data' guest 'podman exec kontiki kontiki config view --raw'
  guest 'podman exec kontiki kontiki config view --raw' >"$work/kubeconfig"
}

# count NUMBER: the Ingress answers, and its pod's counter reaches that number.
count() {
  local get=(bounded curl -fsS --max-time 20 -H 'Host: demo.localhost')
  eventually prints '^Hello' "${get[@]}" "http://$guest_address/"
  prints "^$1 from" "${get[@]}" "http://$guest_address/count"
}

container_serves() {
  eventually kubectl apply -f "$tools/vm/counter.yaml"
  kubectl create ingress demo --rule 'demo.localhost/*=counter:80'
  count 1
}

container_keeps_its_data() {
  local address='podman inspect --format "{{.NetworkSettings.IPAddress}}" kontiki' before
  before=$(guest "$address")
  guest 'podman stop --time 150 kontiki'
  prints '^0$' guest 'podman inspect --format "{{.State.ExitCode}}" kontiki'
  prints 'for default/counter' guest 'podman logs kontiki 2>&1'
  guest 'podman start kontiki'
  wait_for_container
  [ "$(guest "$address")" != "$before" ]
  count 2
}

remove_container() {
  guest 'podman rm --force --time 0 --volumes kontiki'
  eventually guest '! pgrep kontiki'
}
