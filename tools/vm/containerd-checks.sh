# The checks of `tools/test-vm.sh --containerd`: a server on the guest's own containerd, with the systemd cgroup driver.
# See checks.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
# shellcheck disable=SC2016 # Scripts in single quotes are expanded in the guest.

# Adds containerd, runc, the CNI plugins, their configuration and a sandbox image to the guest's files.
pack_containerd() {
  local files=$work/files pause=$work/pause
  mkdir -p "$files"/{usr/local/{bin,share,lib/cni},etc/{containerd/certs.d/docker.io,systemd/system}} "$pause"
  ln -s "$container_tools"/usr/bin/{containerd,containerd-shim-runc-v2,ctr,runc} "$files/usr/local/bin/"
  ln -s "$container_tools"/usr/lib/cni/{loopback,ptp,host-local} "$files/usr/local/lib/cni/"
  printf '[host."http://%s:5000"]\n' "$registry_host" >"$files/etc/containerd/certs.d/docker.io/hosts.toml"
  cat >"$files/etc/containerd/config.toml" <<'TOML'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
cni = {bin_dir = "/usr/local/lib/cni", conf_template = "/etc/containerd/network.template"}
registry = {config_path = "/etc/containerd/certs.d"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {SystemdCgroup = true}
TOML
  cat >"$files/etc/containerd/network.template" <<'JSON'
{"cniVersion": "0.3.1", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "{{.PodCIDR}}", "routes": [{"dst": "0.0.0.0/0"}]}}]}
JSON
  printf '[Service]\nType=notify\nExecStartPre=modprobe overlay\nExecStart=containerd\nKillMode=process\nDelegate=yes\n' \
    >"$files/etc/systemd/system/containerd.service"

  tar -C "$test_files/tools/bin" -cf "$pause/layer.tar" busybox
  printf '{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/busybox", "sleep", "86400"]},
    "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$(sha256sum <"$pause/layer.tar" | cut -d' ' -f1)" >"$pause/config.json"
  echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >"$pause/manifest.json"
  tar -C "$pause" -cf "$files/usr/local/share/pause.tar" config.json manifest.json layer.tar
}

start_containerd() {
  guest 'systemctl daemon-reload; systemctl start containerd; ctr --namespace k8s.io images import /usr/local/share/pause.tar'
}

server_runs_on_containerd() {
  guest 'kontiki install server --cluster-init --container-runtime-endpoint unix:///run/containerd/containerd.sock'
  guest 'cat /etc/kontiki/admin.kubeconfig' >"$work/kubeconfig"
  eventually prints 'debian +Ready .*containerd://' kubectl get nodes -o wide
  prints '"cgroupDriver": ?"systemd"' kubectl get --raw /api/v1/nodes/debian/proxy/configz
}

# The slice of the first nginx pod, which is Guaranteed.
nginx_slice() {
  local uid
  uid=$(kubectl get pods -l app=nginx -o 'jsonpath={.items[0].metadata.uid}') && echo "kubepods-pod${uid//-/_}.slice"
}

# slice_has MEMORY QUOTA: in the kernel's files, also after systemd has applied its own view again.
slice_has() {
  local directory
  directory=/sys/fs/cgroup/kubepods.slice/$(nginx_slice) || return
  prints "^$1"$'\n'"$2 100000$" guest "systemctl daemon-reload; systemd-run --quiet --wait --property=MemoryMax=64M true
    ls -d $directory/cri-containerd-*.scope >/dev/null; cat $directory/{memory,cpu}.max"
}

pods_are_in_slices() {
  limits_are_set
  slice_has 536870912 50000
  prints '^[0-9]+$' guest 'systemctl show --value --property=MemoryMax kubepods.slice'
}

slice_is_resized_and_removed() {
  local pod slice limits='{"cpu": "250m", "memory": "256Mi"}'
  pod=$(kubectl get pods -l app=nginx -o 'jsonpath={.items[0].metadata.name}') slice=$(nginx_slice)
  kubectl patch pod "$pod" --subresource=resize \
    -p "{\"spec\": {\"containers\": [{\"name\": \"nginx\", \"resources\": {\"requests\": $limits, \"limits\": $limits}}]}}"
  eventually prints $'^268435456\n25000 100000$' kubectl exec "$pod" -- cat /sys/fs/cgroup/{memory,cpu}.max
  eventually slice_has 268435456 25000
  kubectl delete pod "$pod"
  eventually guest "! systemctl is-active $slice && [ ! -e /sys/fs/cgroup/kubepods.slice/$slice ]"
  kubectl rollout status deployment/nginx
}

pod_usage_is_reported() { eventually prints 'nginx-[a-z0-9-]+ +[0-9]+m +[1-9][0-9]*Mi' kubectl top pods; }

containerd_restart_keeps_containers() {
  local containers=(get pods -o 'jsonpath={..containerID}') before
  before=$(kubectl "${containers[@]}")
  guest 'systemctl stop containerd'
  eventually prints 'container runtime is down' kubectl get node debian -o 'jsonpath={.status.conditions[*].message}'
  guest 'systemctl start containerd'
  eventually prints 'debian +Ready' kubectl get nodes
  service_answers
  prints "^$before$" kubectl "${containers[@]}"
}

uninstall_removes_the_pods() {
  guest 'kontiki uninstall --purge'
  prints '^$' guest 'ctr --namespace k8s.io containers list --quiet; systemctl list-units --no-legend "kubepods*pod*.slice" | grep pod[0-9a-f] || true'
}
