#!/usr/bin/env bash
# Fetches what the lint and the tests of the gRPC clients need into the cache (once), and prints the directory: the Python
# packages of clients/python/requirements-dev.txt, for PYTHONPATH, with ruff and grpcurl in bin/.
set -euo pipefail
tools=$(cd "$(dirname "$0")" && pwd)
requirements=$tools/../clients/python/requirements-dev.txt
cache=${KONTIKI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/kontiki}
directory=$cache/client-tools-$({ cat "$0" "$requirements"; python3 --version; } | sha256sum | cut -c1-12)
if [ ! -e "$directory/complete" ]; then
  echo "fetching the tools for the gRPC clients into $directory (once)" >&2
  rm -rf "$directory"
  PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check --target "$directory" -r "$requirements" >&2
  # On other architectures, the test uses the grpcurl on the PATH.
  if [ "$(uname -m)" = x86_64 ]; then
    grpcurl=$("$tools/conda-forge.sh" grpcurl grpcurl-1.9.3-ha8f183a_1 b530fbffe1789d187be1679353475913514f7e206c96a416d39dfb578af34346)
    ln -s "$grpcurl/grpcurl" "$directory/bin/grpcurl"
  fi
  touch "$directory/complete"
fi
echo "$directory"
