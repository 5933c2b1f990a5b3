#!/bin/busybox sh
# The init of the guest of tools/test-arm64.sh: a server runs a pod with the default seccomp profile behind a Service.
# shellcheck shell=dash
set -e
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root

# The shell starts most of its applets through /proc/self/exe.
/bin/busybox mkdir -p /proc
/bin/busybox mount -t proc proc /proc

# Containers cannot pivot away from the initial root file system.
if [ ! -e /switched ]; then
  mkdir /new
  mount -t tmpfs root /new
  cp -a /bin /etc /lib /sbin /usr /init /new/
  touch /new/switched
  exec switch_root /new /init
fi
mkdir -p /sys /dev /run /tmp /root /var/lib /var/log /image/bin
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t devtmpfs dev /dev
mount --make-rshared /
trap '[ $? = 0 ] || { tail -n 40 /server.log; kontiki describe pods || true; }; reboot -f' EXIT
hostname arm
/sbin/ip link set lo up
/sbin/ip link add eth0 up type dummy
/sbin/ip address add 192.0.2.2/24 dev eth0
/sbin/ip route add default via 192.0.2.1

eventually() {
  local end=$(($(date +%s) + 300))
  until "$@" >/tmp/output 2>&1; do
    [ "$(date +%s)" -lt $end ] || { cat /tmp/output && return 1; }
    sleep 1
  done
  cat /tmp/output
}

uname -srm
kontiki doctor
kontiki server --cluster-init >/server.log 2>&1 &
eventually kontiki wait --for=condition=Ready node/arm

cd /image
cp /bin/busybox bin/
tar -cf layer.tar bin
digest=$(sha256sum layer.tar | cut -d' ' -f1)
printf '{"architecture": "arm64", "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$digest" >config.json
echo '[{"Config": "config.json", "RepoTags": ["web:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -c ./*.json layer.tar | kontiki image import --data-dir /var/lib/kontiki/agent -

# On arm64, mv calls renameat.
cat >web.yaml <<'YAML'
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: web
      image: web:1
      command: [/bin/busybox, sh, -ec, "ulimit -n 512; grep Seccomp: /proc/self/status >page; mv page index.html; exec httpd -f"]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
YAML
eventually kontiki apply -f web.yaml --wait
eventually kontiki exec web -- /bin/busybox wget -qO- http://web/
grep -q 'Seccomp:.2' /tmp/output
eventually kontiki status
echo 'all checks passed'
