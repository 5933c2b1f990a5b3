#!/usr/bin/env bash
# A provider for the cluster autoscaler that takes machines from a fixed pool: `create` installs an agent on a free host, and
# `delete` removes it again. Each host needs `kontiki` on its PATH and must accept the servers' SSH key for root.
#
# Any server may run this, so it keeps no state there: a link in root's home directory on a host names the node that uses it.
#
# usage: ssh-pool.sh HOST... create|delete NAME
set -euo pipefail
hosts=("${@:1:$#-2}") verb=${*: -2:1} name=${*: -1}

# The autoscaler passes only DNS names, so a name is safe in a remote command.
on() { ssh -o BatchMode=yes -o ConnectTimeout=10 "root@$1" "$2"; }

case $verb in
  create)
    for host in "${hosts[@]}"; do
      on "$host" "ln -sT $name ~/.kontiki-node 2>/dev/null" </dev/null || continue
      # `kontiki` reads these variables. They go through standard input, because other users can see a command line.
      # shellcheck disable=SC2016
      env | grep -E '^KONTIKI_(JOIN|TOKEN|NODE_NAME|NODE_LABELS|REGISTER_WITH_TAINTS)=' |
        on "$host" 'while IFS= read -r setting; do export "$setting"; done; kontiki install agent'
      exit
    done
    echo "no host is free" >&2
    exit 1
    ;;
  delete)
    # A host that cannot be reached may be the node's, so that is a failure unless another one turns out to be.
    status=0
    for host in "${hosts[@]}"; do
      owner=$(on "$host" 'readlink ~/.kontiki-node || true') || status=1
      if [ "$owner" = "$name" ]; then
        on "$host" 'kontiki uninstall --purge && rm ~/.kontiki-node'
        exit
      fi
    done
    exit $status
    ;;
  *)
    echo "usage: $0 HOST... create|delete NAME" >&2
    exit 2
    ;;
esac
