# A Job whose three pods start together or not at all. The cluster needs --enable-gang-scheduling.
apiVersion: batch/v1
kind: Job
metadata:
  name: training
  annotations:
    kontiki.io/gang: "true"
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 3
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: worker
          image: busybox:1.36
          command: [sh, -c, "echo worker $JOB_COMPLETION_INDEX"]
          resources:
            requests:
              cpu: 100m
