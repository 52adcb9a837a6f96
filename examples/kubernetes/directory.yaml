# /kos/mem/models, which is there already, for pods that read it.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: models
spec:
  accessModes: [ReadOnlyMany]
  # Kubernetes wants one; the directory keeps the quota that it has.
  capacity: {storage: 1Ti}
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: default, name: models}
  csi:
    driver: csi.kosfs
    volumeHandle: /mem/models
    readOnly: true
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: models
  namespace: default
spec:
  storageClassName: ""
  volumeName: models
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Ti}
