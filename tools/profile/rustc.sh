#!/usr/bin/env bash
# A RUSTC_WRAPPER that keeps symbol names stable, so that the optimization profile outlives changes of dependencies.
#
# A symbol's name includes its crate's `-C metadata`, which Cargo derives from all of the crate's dependencies. This replaces it
# by a value that depends only on the crate's name and compatible version: the one in crates.txt, which the profile was recorded
# with, or else that name and version. KONTIKI_RUSTC_WRAPPER names a wrapper to call in turn, such as sccache.
set -euo pipefail
arguments=("$@") crate='' position='' is_optimized=''
for index in "${!arguments[@]}"; do
  case ${arguments[index]} in
    --crate-name) crate=${arguments[index + 1]} ;;
    metadata=*) position=$index ;;
    opt-level=*) is_optimized=yes ;;
  esac
done
# Build scripts, macros and their dependencies are not in the profile.
if [ -n "$position" ] && [ -n "$is_optimized" ] && [ "$crate" != build_script_build ]; then
  version=$CARGO_PKG_VERSION_MAJOR
  [ "$version" != 0 ] || version=0.$CARGO_PKG_VERSION_MINOR
  # Kontiki's own crates keep their names from release to release.
  [[ $crate != kontiki* ]] || version=0.1
  recorded=$(awk -v key="$crate-$version" '$1 == key {print $2}' "$(dirname "$0")/crates.txt")
  arguments[position]=metadata=${recorded:-$crate-$version}
fi
exec ${KONTIKI_RUSTC_WRAPPER:+"$KONTIKI_RUSTC_WRAPPER"} "${arguments[@]}"
