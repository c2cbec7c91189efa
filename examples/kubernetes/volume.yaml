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
      # It needs room for three checkpoints: two are kept while a third is written. In
      # jobset-in-memory.yaml, one has 100 GiB from each of four pods. The rest is for other files.
      storage: 1300Gi
