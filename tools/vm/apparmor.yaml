# Both containers have the capability to mount, so only AppArmor can prevent it.
apiVersion: v1
kind: Pod
metadata:
  name: apparmor
spec:
  restartPolicy: Never
  containers:
    - name: confined
      image: nginx:1.21
      command: [sh, -c, "cat /proc/self/attr/current; busybox mount -t tmpfs none /tmp 2>/dev/null && echo mounted || echo denied"]
      securityContext:
        appArmorProfile: {type: RuntimeDefault}
        capabilities: {add: [SYS_ADMIN]}
    - name: unconfined
      image: nginx:1.21
      command: [sh, -c, "cat /proc/self/attr/current; busybox mount -t tmpfs none /tmp && echo mounted"]
      securityContext:
        appArmorProfile: {type: Unconfined}
        capabilities: {add: [SYS_ADMIN]}
---
# The kernel has further rules for a change of profile in a user namespace and with no_new_privs.
apiVersion: v1
kind: Pod
metadata:
  name: apparmor-unprivileged
spec:
  hostUsers: false
  # Linux 6.1 has no idmapped mounts of tmpfs.
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: nginx:1.21
      command: [sleep, "86400"]
      securityContext:
        runAsUser: 1000
        allowPrivilegeEscalation: false
