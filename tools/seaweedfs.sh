#!/usr/bin/env bash
# Fetches SeaweedFS, the S3 server of the backup tests, into the cache (77 MB, once) and prints the directory that holds `weed`.
# Prints nothing on other machines than x86-64, where that test is skipped.
set -euo pipefail
[ "$(uname -m)" = x86_64 ] || exit 0
exec "$(dirname "$0")/conda-forge.sh" weed seaweedfs-4.18-hfc2019e_0 9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288
