# dd fills a buffer that is four times the memory limit. It waits for /tmp/start, because containerd can miss an OOM kill
# that immediately follows the container's start.
apiVersion: v1
kind: Pod
metadata:
  name: oom
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: nginx:1.21
      command: [sh, -c, "until [ -e /tmp/start ]; do sleep 1; done; exec busybox dd if=/dev/zero of=/dev/null bs=128M count=1"]
      resources:
        limits:
          memory: 32Mi
