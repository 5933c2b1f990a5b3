#!/usr/bin/env bash
# Runs Spark, Argo CD and Prometheus in a local cluster that has no outside network. Needs root and x86-64.
# usage: tools/ecosystem/run.sh KONTIKI
# shellcheck source-path=SCRIPTDIR disable=SC2317 # `check` calls the functions.
set -euo pipefail
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
kontiki=$(realpath "${1:?usage: $0 KONTIKI}")
if [ "${2:-}" != --isolated ]; then
  if [ "$(uname -m)" != x86_64 ] || ! unshare --net true; then
    echo "the ecosystem test needs root on x86-64" >&2
    exit 1
  fi
  "$here/image.sh" >/dev/null
  exec unshare --net --mount "$0" "$kontiki" --isolated
fi
ip link set lo up
unset {HTTP,HTTPS,ALL}_PROXY {http,https,all}_proxy
work=$(mktemp -d)
export KONTIKI_NAME=ecosystem-$$ KONTIKI_STATE=$work/state KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/cache
trap '"$kontiki" down >/dev/null && rm -rf --one-file-system "$work"' EXIT
source "$here/../vm/runner.sh"
debug='' keep_going=1 deadline=300

print_logs() {
  local pod
  kubectl get pods -o wide
  kubectl get events --field-selector type=Warning
  for pod in $(kubectl get pods -o name); do kubectl logs --all-containers --prefix --tail=20 "$pod"; done
}

start_cluster() {
  "$kontiki" up --servers 1 --agents 1
  "$kontiki" image import "$("$here/image.sh")"
}

run_spark_job() {
  kubectl create secret generic kubeconfig --from-file="$KUBECONFIG"
  kubectl apply -f "$here/spark.yaml"
  eventually prints 'Succeeded|Failed' kubectl get pod spark-submit -o 'jsonpath={.status.phase}'
  prints '^Succeeded Succeeded$' kubectl get pods spark-submit spark-driver -o 'jsonpath={.items[*].status.phase}'
  prints 'sums: \[\(0, 249500\), \(1, 250000\)\]' kubectl logs spark-driver
  eventually prints '^$' kubectl get pods -l spark-role=executor -o name
}

# commit SCRIPT: changes the repository on the Git server, and waits until Argo CD has synced that commit.
commit() {
  local revision
  revision=$(kubectl exec -i git -- sh -ec "cd /srv/app; $1; git add --all
    git -c user.name=test -c user.email=test@example.com commit --quiet --message=change; git rev-parse HEAD")
  eventually is_synced "$revision"
}

is_synced() {
  kubectl annotate --overwrite application app argocd.argoproj.io/refresh=normal
  prints "^$1 Synced Healthy $" kubectl get application app \
    -o 'jsonpath={.status.sync.revision} {.status.sync.status} {.status.health.status} {.status.conditions}'
}

sync_with_argo_cd() {
  # The custom resources are rejected until their CRDs are established.
  eventually kubectl apply -f "$here/argocd.yaml"
  kubectl wait --for=condition=Ready --timeout="${deadline}s" pod/git pod/argocd
  kubectl create deployment app --image=ecosystem:1 --dry-run=client -o yaml -- sleep infinity | commit 'cat >app.yaml'
  prints '^1$' kubectl get deployment app -o 'jsonpath={.status.availableReplicas}'
  kubectl create configmap app --from-literal=from=git --dry-run=client -o yaml | commit 'cat >app.yaml'
  prints '^$' kubectl get deployment app --ignore-not-found
  kubectl patch configmap app -p '{"data": {"from": "drift"}}'
  eventually prints '^git$' kubectl get configmap app -o 'jsonpath={.data.from}'
}

query() { kubectl exec prometheus -- promtool query instant http://127.0.0.1:9090 "$1"; }

scrape_with_prometheus() {
  local expression
  kubectl create secret generic store --from-file="$KONTIKI_STATE/$KONTIKI_NAME/nodes/server-1/server/pki/"{store.pem,store-ca.crt}
  kubectl apply -f "$here/prometheus.yaml"
  eventually prints '=> 14 @' query 'count(up)'
  eventually prints '^$' query 'up == 0'
  while read -r expression; do eventually prints '=>' query "$expression"; done <"$here/queries.txt"
}

section ecosystem
require "a cluster with the image" start_cluster
check "Spark runs a job in cluster mode" run_spark_job
check "Argo CD syncs, prunes and heals" sync_with_argo_cd
check "Prometheus scrapes every target" scrape_with_prometheus
finish
