# The job's working folder, with its checkpoints. All its pods write to it, so it needs a storage
# class with ReadWriteMany. It is not in kustomization.yaml, so that `kubectl delete -k` leaves it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: train
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 100Gi
