# Keeps the Service of horizontal.yaml busy, one request at a time, for at most ten minutes. It logs `ok` or `failed` for each.
apiVersion: v1
kind: Pod
metadata:
  name: load
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 600
  terminationGracePeriodSeconds: 0
  containers:
    - name: load
      image: busybox:1.36
      command: [sh, -c, "while :; do wget -qO- http://$WEB_SERVICE_HOST/cgi-bin/work || { echo failed; sleep 1; }; done"]
