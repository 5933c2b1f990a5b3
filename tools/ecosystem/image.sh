#!/usr/bin/env bash
# Builds the image of the ecosystem test into the cache, once, and prints the path of its archive. Needs root and x86-64.
# The image is Debian 12 with Prometheus, Spark and Argo CD. It is not compressed, so that it imports quickly.
set -euo pipefail
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/ecosystem-$(sha256sum <"${BASH_SOURCE[0]}" | cut -c1-12)
mkdir -p "$directory"
exec 9>"$directory/lock"
flock 9
if [ ! -e "$directory/image.tar" ]; then
  echo "building the image of the ecosystem test in $directory (once)" >&2
  argocd=$("$(dirname "$0")/../conda-forge.sh" argocd argocd-cli-3.4.3-ha770c72_0 \
    168a21319ac98dd1275f133484d08936e771acf57e2de4f2eea80fae611d4fe4)
  rm -rf --one-file-system "$directory/build"
  mkdir "$directory/build"
  cd "$directory/build"

  # apt in the new root needs this machine's proxy and validity settings.
  apt-config dump | grep -iE '^Acquire::(https?::Proxy|Check-)' >apt.conf || true
  unshare --mount mmdebstrap --quiet --mode=root --variant=apt --aptopt="$PWD/apt.conf" --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --include=openjdk-17-jre-headless,python3,procps,git,redis-server,prometheus bookworm root >&2
  cp "$argocd/argocd" root/usr/local/bin/
  PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check --no-compile --no-deps \
    --target root/opt pyspark==4.0.1 >&2

  tar --numeric-owner --exclude='./dev/*' -C root -cf layer.tar .
  cat >config.json <<JSON
{"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c1-64)"]},
 "config": {"Env": ["PATH=/opt/pyspark/bin:/usr/local/bin:/usr/bin:/bin", "SPARK_HOME=/opt/pyspark"], "WorkingDir": "/tmp"}}
JSON
  echo '[{"Config": "config.json", "RepoTags": ["ecosystem:1"], "Layers": ["layer.tar"]}]' >manifest.json
  tar -cf image.tar manifest.json config.json layer.tar
  mv image.tar ..
  rm -rf --one-file-system "$directory/build"
fi
echo "$directory/image.tar"
