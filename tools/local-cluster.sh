#!/usr/bin/env bash
# `make up` and `make down`: runs the command as the cluster's owner, and gives a new cluster the best mode that the machine allows.
# usage: tools/local-cluster.sh KONTIKI up|down [FLAG...]
set -euo pipefail
kontiki=$1 action=$2
shift 2
name=${KONTIKI_NAME:-kontiki} previous='' asks_to_simulate=''
for flag; do
  [ "$previous" != --name ] || name=$flag
  [[ $flag != --name=* ]] || name=${flag#--name=}
  [ "$flag" != --simulate-nodes ] || asks_to_simulate=yes
  previous=$flag
done

# An ordinary user keeps their settings and their kubeconfig.
as_root=()
if [ "$(id -u)" != 0 ]; then
  mapfile -t settings < <(compgen -e KONTIKI_)
  as_root=(sudo "${settings[@]/#/--preserve-env=}" "KUBECONFIG=${KUBECONFIG:-$HOME/.kube/config}")
fi

has_sudo() {
  [ ${#as_root[@]} -gt 0 ] && command -v sudo >/dev/null || return 1
  sudo -n true 2>/dev/null || { [ -t 0 ] && sudo -v -p 'password for sudo, or Ctrl-D for simulated nodes: '; }
}

mode=$("$kontiki" list 2>/dev/null | awk -v name="$name" 'NR > 1 && $1 == name { print ($6 ~ /^(rootless|simulated)$/ ? $6 : "root"); exit }')
if [ "$action" = down ]; then
  [ "$mode" = root ] || as_root=()
  exec "${as_root[@]}" "$kontiki" down "$@"
fi

if [ -n "$mode" ]; then
  why="the cluster $name exists in this mode"
elif [ -n "$asks_to_simulate" ]; then
  mode=simulated why="--simulate-nodes is set"
elif diagnosis=$("$kontiki" doctor --local); then
  mode=root why="you are root"
  [ "$(id -u)" = 0 ] || mode=rootless why="this machine lets you run real nodes without root"
else
  echo "$diagnosis"
  mode=simulated why="real nodes need what is listed above"
  if has_sudo && "${as_root[@]}" "$kontiki" doctor --local >/dev/null; then
    mode=root why="a rootless cluster needs what is listed above, and you have sudo"
  fi
fi
echo "mode: $mode, because $why"
[ "$mode" = root ] || as_root=()
[[ $mode != simulated || -n $asks_to_simulate ]] || set -- --simulate-nodes "$@"
"${as_root[@]}" "$kontiki" up "$@"

program=$(realpath --relative-base="$PWD" "$kontiki")
kill="${as_root:+sudo }$program node kill agent-1 --stay-down"
[ "$name" = kontiki ] || kill+=" --name $name"
result="curl -s --max-time 2 --retry 5 --retry-all-errors localhost:30080"
[ "$mode" != simulated ] || result="$program status${kill##*--stay-down}"
printf '\n%s\n' "Deploy an application, pull the plug on a node, and see the result:"
printf '  %s\n' "$program apply -f examples/demo.yaml --wait" "$kill" "$result"
