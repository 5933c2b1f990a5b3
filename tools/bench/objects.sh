# Memory use of one server with many objects: sourced by tools/bench.sh, whose helpers it uses. OBJECTS sets their number.
objects=${OBJECTS:-100000}

objects_bench() {
  local path=/api/v1/namespaces/default/configmaps part
  say "one server with $objects objects"
  "$kontiki" up --name bench --port 27443 --servers 1 --agents 0 >/dev/null
  objects_before_mb=$(resident server)
  for part in certificate-authority client-certificate client-key; do
    sed -n "s/.*$part-data: //p" "$KUBECONFIG" | base64 -d >"$work/$part"
  done
  # One URL per object, through a query parameter that the server ignores.
  curl --no-progress-meter --fail --fail-early --parallel --parallel-max 16 --header 'content-type: application/json' \
    --cacert "$work/certificate-authority" --cert "$work/client-certificate" --key "$work/client-key" \
    --data "{\"metadata\":{\"generateName\":\"load-\"},\"data\":{\"text\":\"$(printf '%01024d' 0)\"}}" \
    "https://127.0.0.1:27443$path?number=[1-$objects]" >/dev/null
  objects_mb=$(resident server)
  sleep 60
  objects_later_mb=$(resident server)
  objects_bytes=$(kubectl get --raw $path | wc -c)
  "$kontiki" down --name bench >/dev/null
}

objects_rows() {
  each() { echo "$1 MB, $(ratio $((($1 - objects_before_mb) * 1048576)) "$objects_bytes") bytes more for a byte"; }
  echo "| resident with $objects ConfigMaps, $((objects_bytes / 1048576)) MB of JSON; $objects_before_mb MB before | $(each "$objects_mb"); a minute later $(each "$objects_later_mb") | | |"
}
