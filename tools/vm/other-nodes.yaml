# Nodes without machines. The guest needs a route to the pods of the first, and a tunnel to those of the second.
apiVersion: v1
kind: Node
metadata: {name: near}
status:
  addresses: [{type: InternalIP, address: 192.0.2.1}]
---
apiVersion: v1
kind: Node
metadata: {name: far}
status:
  addresses: [{type: InternalIP, address: 198.51.100.1}]
