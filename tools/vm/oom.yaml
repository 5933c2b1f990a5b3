# dd fills a buffer that is four times the memory limit.
apiVersion: v1
kind: Pod
metadata:
  name: oom
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: nginx:1.21
      command: [busybox, dd, if=/dev/zero, of=/dev/null, bs=128M, count=1]
      resources:
        limits:
          memory: 32Mi
