# The checks of `tools/test-vm.sh --wireguard`, on a local cluster whose bridge is the nodes' link. See checks.sh.
# shellcheck shell=bash disable=SC2154 # Variables come from tools/test-vm.sh.
# shellcheck disable=SC2016 # Scripts in single quotes are expanded in the guest.

on_bridge='ip netns exec kontiki-kontiki'

start_vxlan_cluster() {
  guest 'KONTIKI_POD_NETWORK=vxlan kontiki up --servers 1 --agents 1 --registries /etc/registries.yaml'
  guest 'cat /root/.kube/config' >"$work/kubeconfig"
  kubectl create deployment nginx --image=nginx:1.21
  kubectl expose deployment nginx --port=80
  eventually kubectl run client --image=nginx:1.21 --overrides='{"spec": {"nodeName": "server-1"}}' --command -- sleep 86400
  service_answers
}

# Writes every frame on the bridge to $work/capture while the client fetches a small and a large file. The guest has no tcpdump, so
# Perl reads a packet socket (family 17, type 3, protocol 0x300), until a frame contains the word that ends the capture.
capture() {
  local program='socket(S, 17, 3, 0x300) or die; $| = 1; print "started\n"; while (sysread(S, $_, 70000)) { print; last if /capture-ends/ }'
  rm -f "$work/capture"
  guest "$on_bridge perl -e ${program@Q}" >"$work/capture" &
  eventually grep -qa started "$work/capture"
  service_answers
  kubectl exec deployment/nginx -- sh -c 'busybox yes Welcome to nginx | busybox head -c 100000 >/var/www/html/large'
  prints '^100000$' in_client curl -sS -o /dev/null -w '%{size_download}' http://nginx/large
  guest "$on_bridge bash -c 'echo capture-ends >/dev/udp/10.89.0.11/9'"
  wait $!
  [ "$(stat -c %s "$work/capture")" -gt 100000 ]
}

payload_is_visible() {
  capture
  grep -qa 'Welcome to nginx' "$work/capture"
}

switch_to_wireguard() {
  local nodes=/var/lib/kontiki/clusters/kontiki/nodes node
  kubectl patch configmap kontiki-pod-network -n kube-system -p '{"data": {"mode": "wireguard"}}'
  for node in server-1 agent-1; do
    eventually guest "read -r pid _ <$nodes/$node/init.pid || true; grep kontiki-wg /proc/\$pid/net/route; ! grep kontiki-pods /proc/\$pid/net/dev"
  done
}

payload_is_encrypted() {
  capture
  if grep -qaE 'Welcome to nginx|GET /large' "$work/capture"; then return 1; fi
}

announced_key() { kubectl get node agent-1 -o 'jsonpath={.metadata.annotations.kontiki\.io/pod-network}' | grep -o 'publicKey[^,]*'; }

key_differs() { announced_key | grep -vF "$1"; }

key_is_replaced() {
  local before
  before=$(announced_key)
  guest 'kontiki node kill agent-1'
  eventually key_differs "$before"
  service_answers
  payload_is_encrypted
}

blocked_port_is_reported() {
  guest "$on_bridge nft 'table bridge test { chain ports { type filter hook prerouting priority 0; udp dport 51871 drop; }; }'"
  eventually prints 'between agent-1 and server-1 .* open UDP port 51871' guest '! kontiki status'
  guest "$on_bridge nft delete table bridge test"
  eventually guest '! kontiki status | grep "pod network fails"'
}
