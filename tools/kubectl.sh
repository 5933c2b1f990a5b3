#!/usr/bin/env bash
# Fetches versions of kubectl for x86-64 into the cache (once), and prints their paths, separated by colons.
# usage: tools/kubectl.sh VERSION...|all
set -euo pipefail
paths=()
while read -r build checksum; do
  [[ $1 = all || " $* " = *" ${build%.*} "* ]] || continue
  directory=$("$(dirname "$0")/conda-forge.sh" kubectl "kubernetes-client-$build" "$checksum")
  paths+=("$directory/kubectl")
done <<'BUILDS'
1.25.3-h449c3f6_0 b6baddbf7fe6e53e71cf8998d225fa8e6d187b60dc0e466d34fbfe876aec9a5c
1.29.4-hca7a7c1_0 ca4a46621883ace084fc4ce3ccc36850f15f0e860b1e997f04aa88b3aeb664c9
1.30.3-haa56f51_0 88b0ac855600f255ae60a4c58a11ceee2258e520e3f9d2a90dead86ffe89f1a5
1.31.4-h6d84b8b_0 88cc0f8eec6115f9139d5d30ebad3f3e1c67480bb327ace3e45e1853258b5a56
1.32.3-h6d84b8b_0 387729132844fb0c71fce73adeb1502a05d52b1ec94299d3794b7d842e96cc0c
1.33.4-hc050d84_0 70e226ee1a834aa3d9d7010cdeebc5f51f52b0c370fb34e62a8ff1c8b4af32a1
1.34.3-h6950dcc_0 1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e
BUILDS
[ ${#paths[@]} -ge $# ] || { echo "$0 lacks one of the versions $*" >&2 && exit 2; }
IFS=:
echo "${paths[*]}"
