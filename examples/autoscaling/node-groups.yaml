# For `kontiki server --node-groups`: up to two workers, taken from a pool of machines that root can reach by SSH.
nodeGroups:
  - name: workers
    minSize: 0
    maxSize: 2
    command: [./ssh-pool.sh, worker-a.example, worker-b.example]
    template:
      allocatable:
        cpu: 2
        memory: 4Gi
      labels:
        node-role.kubernetes.io/worker: ""
        disk: ssd
      taints:
        - {key: pool, value: workers, effect: PreferNoSchedule}
