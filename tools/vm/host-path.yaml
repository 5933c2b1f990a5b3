# Writes to a system directory, to a home directory and to a directory that the host does not have.
apiVersion: v1
kind: Pod
metadata:
  name: host-path
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: nginx:1.21
      command: [sh, -ec, 'for directory in /node/*; do echo written >$directory/from-a-pod; done']
      volumeMounts:
        - {name: etc, mountPath: /node/etc}
        - {name: home, mountPath: /node/home}
        - {name: cni, mountPath: /node/cni}
  volumes:
    - {name: etc, hostPath: {path: /etc, type: Directory}}
    - {name: home, hostPath: {path: /home/user, type: DirectoryOrCreate}}
    - {name: cni, hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}}
