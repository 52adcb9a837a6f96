# A new volume of 10 GiB, and three pods that append to one file in it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shared
spec:
  storageClassName: kosfs
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: writers
spec:
  completions: 3
  parallelism: 3
  template:
    spec:
      nodeSelector: {kosfs: mounted}
      restartPolicy: Never
      containers:
        - name: writer
          image: busybox:1.37
          command: [sh, -c, hostname >> /shared/were-here]
          volumeMounts:
            - {name: shared, mountPath: /shared}
      volumes:
        - name: shared
          persistentVolumeClaim: {claimName: shared}
