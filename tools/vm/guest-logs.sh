#!/usr/bin/env bash
# Runs in the guest after a failed check: prints the logs that explain most failures.
shopt -s nullglob
echo "--- kontiki status"
timeout 20 kontiki status 2>&1
for log in {/var/lib,/home/user/.local/share}/kontiki/clusters/*/{,nodes/*/}*.log; do
  echo "--- $log"
  tail -n 12 "$log"
done
echo "--- units"
systemctl list-units --all --no-legend --plain 'kontiki*'
echo "--- processes"
ps -N --ppid 2 -p 2 -o cgroup:150,comm --no-headers | grep -v /system.slice/ | tr -s ' ' | sort | uniq -c
echo "--- journal"
journalctl --boot --no-pager --no-hostname --lines 25
