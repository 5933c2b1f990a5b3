#!/usr/bin/env bash
# Installs the last commit with `cargo install --git`, from outside the checkout, and runs a cluster with the result. Needs root.
#
#   tools/test-install.sh [ARGUMENT...]    further arguments for `cargo install`, such as --debug or --target-dir DIRECTORY
#
# RocksDB is compiled too, as it is for a user, unless ROCKSDB_LIB_DIR names a build of it.
set -euo pipefail
root=$(dirname "$(dirname "$(realpath "${BASH_SOURCE[0]}")")")
unshare --net true || { echo "this test runs a cluster, which needs root" >&2 && exit 77; }
files=$("$root/tools/test-files.sh")
work=$(mktemp -d)
export KONTIKI_STATE=$work/state KUBECONFIG=$work/kubeconfig
kontiki=$work/bin/kontiki name=install-$$
clean_up() {
  [ ! -d "$KONTIKI_STATE" ] || "$kontiki" down --name "$name"
  rm -rf --one-file-system "$work"
}
trap clean_up EXIT

# Cargo assumes that its git checkouts never change, so in a reused target directory it would link the crates of an earlier commit.
if [ -d "${CARGO_TARGET_DIR:-}" ]; then
  find "$CARGO_TARGET_DIR" -regextype posix-extended -regex '.*/\.fingerprint/(kontiki|base2histogram)-[^/]*' -prune -exec rm -r {} +
fi

# A user has no prebuilt shim, so build.rs must build it.
unset KONTIKI_SHIM
cd "$work"
cargo install --locked --git "file://$root" --rev "$(git -C "$root" rev-parse HEAD)" --root "$work" "$@" kontiki
if [[ $(ldd "$kontiki") == *libstdc++* ]]; then
  echo "the binary links the C++ runtime dynamically" >&2
  exit 1
fi

# The network namespace keeps the cluster's ports off this machine.
# shellcheck disable=SC2016 # The inner shell expands its arguments.
unshare --net bash -ec '
  ip link set lo up
  "$1" up --name "$2" --servers 1 --agents 0
  "$1" image import --name "$2" --tag nginx:1.21 "$3/nginx.tar"
  "$1" apply -f "$4/examples/nginx.yaml"
  "$1" rollout status deployment/nginx --timeout=180s
' bash "$kontiki" "$name" "$files" "$root"
echo passed
