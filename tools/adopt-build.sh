#!/usr/bin/env bash
# Makes a target directory that another checkout has built valid for the checkout in the working directory.
# Cargo compares only modification times, so it would otherwise accept stale crates, or rebuild identical ones.
# usage: tools/adopt-build.sh TARGET_DIRECTORY [PREVIOUS_CHECKOUT]
set -euo pipefail
target=${1:?} previous=${2:-}

# Cargo never deletes the builds of old dependency versions.
[ ! -d "$target/debug" ] || [ "$(du -sm "$target/debug" | cut -f1)" -lt 25000 ] || rm -r "$target/debug"

# A checkout with builds of its own depends on its present times. Clippy records its configuration by absolute path.
if [[ -z $previous || -e target || ! -e .git ]] || ! cmp -s {.,"$previous"}/clippy.toml; then
  rm -rf "$target"/*/{incremental,.fingerprint/{kontiki,base2histogram}-*}
  exit
fi

is_unchanged() {
  if [ -d "$1" ]; then [ "$(ls -A "$1")" = "$(ls -A "$previous/$1" 2>&1)" ]; else cmp -s "$1" "$previous/$1"; fi
}

# Afterwards Cargo sees the previous checkout with the differing files just edited.
find . -mindepth 1 \( -name .git -o -name node_modules \) -prune -o -print0 | while IFS= read -rd '' path; do
  if is_unchanged "$path"; then touch -c -r "$previous/$path" "$path"; else touch -c "$path"; fi
done
# These files compile the checkout's path into their crates.
{ git grep -lz CARGO_MANIFEST_DIR -- '*.rs' || [ $? = 1 ]; } | xargs -0r touch
