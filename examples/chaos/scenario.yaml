# For `kontiki chaos run -f`. Needs web.yaml on a cluster from `kontiki up --failover-after 5s`. docs/chaos.md lists all keys.
probes:
  - http: http://web/
    rate: 50
    distinctResponses: 2 # Both replicas get traffic before each fault.
  - dns: web.default.svc.cluster.local
faults:
  - kind: power-cut
    target: {pod: app=web}
    duration: 30s
    untilRecovered: true
    repeat: 2
    limits:
      podsReady: {selector: app=web, within: 15s}
  - kind: isolate
    target: leader
    duration: 10s
  - kind: agent-restart
    target: {node: agent-1}
    limits:
      longestOutage: 0s
limits:
  longestOutage: 3s
  failedShare: 20%
