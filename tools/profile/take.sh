#!/usr/bin/env bash
# Records the optimization profile that `make build` uses (tools/profile.sh), by running an instrumented binary under load.
# Run it after large changes and for each new version of rustc. WORK= names a directory that keeps the build for the next run.
# usage: tools/profile/take.sh STORE_LOAD API_LOAD SCALE_LOAD   (root; kubectl on the PATH; `rustup component add llvm-tools`)
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
store_load=$1 api_load=$2 scale_load=$3
say() { echo "$*" >&2; }
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
for merge in "$(rustc --print sysroot)"/lib/rustlib/*/bin/llvm-profdata llvm-profdata; do
  "$merge" merge --version 2>/dev/null | grep -q "version $llvm\." && break
  merge=
done
[ -n "$merge" ] || { say "needs llvm-profdata of LLVM $llvm, which is rustc's: rustup component add llvm-tools"; exit 1; }

work=${WORK:-$(mktemp -d)} pids=()
state=$(mktemp -d)
finish() {
  [ ${#pids[@]} -eq 0 ] || kill -9 "${pids[@]}" 2>/dev/null || true
  [ ! -x "$work/kontiki" ] || KONTIKI_STATE=$state/cluster "$work/kontiki" down --name profile >/dev/null 2>&1 || true
  rm -rf "$state"
  [ -n "${WORK:-}" ] || rm -rf "$work"
}
trap finish EXIT
say "building an instrumented binary"
RUSTC_WRAPPER=$here/rustc.sh RUSTFLAGS="-Cprofile-generate=$work/raw" CARGO_TARGET_DIR=$work/target cargo build --release --locked -p kontiki
cp "$work/target/release/kontiki" "$work/kontiki"
# Build scripts are instrumented too; discard their counters. From here on each process writes its own file.
rm -rf "$work/raw"
export LLVM_PROFILE_FILE=$work/raw/%h-%p.profraw

say "loading a store"
members=m0=http://127.0.0.1:41380,m1=http://127.0.0.1:41381,m2=http://127.0.0.1:41382
ends=http://127.0.0.1:41370,http://127.0.0.1:41371,http://127.0.0.1:41372
for n in 0 1 2; do
  "$work/kontiki" store --name "m$n" --data-dir "$state/$n" --listen-client-urls "http://127.0.0.1:4137$n" --advertise-client-urls "http://127.0.0.1:4137$n" \
    --listen-peer-urls "http://127.0.0.1:4138$n" --initial-advertise-peer-urls "http://127.0.0.1:4138$n" --initial-cluster $members >"$state/$n.log" 2>&1 &
  pids+=($!)
done
"$store_load" $ends 3 20 0 wait >/dev/null
for part in put:256:6 put:1:3 watched:64:2 txn:256:4 read:256:4 range:8:4 fanout:1000:4 burst:1000:4; do
  IFS=: read -r name clients seconds <<<"$part"
  "$store_load" $ends "$clients" "$seconds" 256 "$name" >&2
done
kill "${pids[@]}"
wait "${pids[@]}" || true
pids=()

say "loading a cluster"
export KONTIKI_STATE=$state/cluster KUBECONFIG=$state/kubeconfig
# A node has its own file system, so the directory for the counters has to be mounted into it.
mounts="extraMounts: [{hostPath: '$work/raw', containerPath: '$work/raw'}]"
"$work/kontiki" up --name profile --port 28443 --config - >&2 <<EOF
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes: [{role: control-plane, $mounts}, {role: worker, $mounts}]
EOF
"$api_load" "$KUBECONFIG" 64 3 >&2
"$api_load" "$KUBECONFIG" 64 2 grpc-{create,get,watch} pod-create >&2
k() { kubectl --cache-dir="$state/cache" "$@" >/dev/null; }
k create deployment many --image=nowhere.invalid/none --replicas=50
for _ in $(seq 20); do k get pods,deployments,events -o wide; k get pods -o yaml; k describe deployment many; done
k apply --server-side -f "$here/../../examples/nginx.yaml"
k delete --wait=false deployment many
# `down` kills the processes before they can write their counters.
for node in agent-1 server-1; do "$work/kontiki" node stop $node --name profile >&2; done
for node in agent-1 server-1; do
  compgen -G "$work/raw/$node-*.profraw" >/dev/null || { say "$node wrote no counters"; exit 1; }
done

say "running the scale test"
NODES=200 PODS=3000 SERVERS=1 PEER='' \
  "$here/../bench/scale.sh" "$work/kontiki" "$scale_load" --idle 0 --no-cleanup >&2

kept=$here/rustc-$(rustc --version | cut -d' ' -f2).profdata
"$merge" merge --sparse "$work"/raw/*.profraw -o "$kept"
"$merge" show "$kept" | sed -n 's/^Total functions/functions that ran/p' >&2
gzip -9nf "$kept"
say "$kept.gz: $(du -k "$kept.gz" | cut -f1) KB"
