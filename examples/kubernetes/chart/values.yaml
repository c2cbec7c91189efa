# The image has torch, Everstep and your script. The Containerfile of Everstep builds one.
image: ""
imagePullSecrets: []

# The script and its arguments. It starts in /job, which is the volume.
# Each word is an item. Put numbers in quotes: Helm makes 1.1 of 1.10.
command: [/app/train.py]
# More options of `everstep run`, such as --health-check=...
options: []
# More variables, written as in a container's `env`.
env: []

# Above 0, the job has no replica groups: this many pods train one model, and all their workers
# restart after a failure. That is the mode for es.MemoryCheckpointer, and for an unchanged script.
# The next four values apply only to it, and `groups` and `nodesPerGroup` do not.
nodes: 0
# Above 0, a script with `resizable=True` continues on as few pods as this while others are missing.
minNodes: 0
# This many further pods wait with their GPUs, and replace a lost one at once.
spares: 0
# The size of the weights and the optimizer state in one pod. The pod requests five times as much
# memory for its checkpoints, and 8 GiB for each worker. A `memory` in `resources` wins.
stateGiBPerNode: 0
# How long the pods keep their checkpoint in memory while they wait for a missing pod.
waitSeconds: 7200

# Each replica group holds one copy of the model. A job needs two to survive a failure.
groups: 2
# The number of pods in each group.
nodesPerGroup: 1

# The number of GPUs in a pod, with a worker for each. With 0 a pod has one worker on the CPU.
gpusPerNode: 8
# A pod's other requests and limits, such as {requests: {cpu: 64, memory: 512Gi}}.
# A `nvidia.com/gpu` among them wins over `gpusPerNode`. A smaller one also means fewer workers.
resources: {}
nodeSelector: {}
tolerations: []

# These reach the groups' pods as they are: for a queue, a second network, a data set, a bucket.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
runtimeClassName: ""
# With `cordonNodes` the pods need the chart's own account, so this must then be empty.
serviceAccountName: ""
extraVolumes: []
extraVolumeMounts: []

# The job's working directory, with its checkpoints. All pods write to it, so it needs ReadWriteMany.
# `helm uninstall` leaves it, and the next release of the same name resumes from it.
# It needs room for three checkpoints.
volume:
  size: 100Gi
  storageClassName: ""
  # The name of a claim of yours, in place of a new one.
  existingClaim: ""

# A bucket for the checkpoints, in place of the volume. /job is then each pod's own, and is lost with
# it, unless `volume` has an `existingClaim`. The image needs the bucket's client, such as s3fs.
bucket:
  # The pods get this as CHECKPOINT_URL. Pass it to the script: [..., --directory, $(CHECKPOINT_URL)].
  url: ""
  # A Secret of yours whose keys become variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY
  # and AWS_ENDPOINT_URL. Leave it empty if `serviceAccountName` gives access to the bucket.
  secret: ""

# A Secret of yours whose key `token` is the job token. Without one the chart makes a token. Tools
# that only render the chart, such as Argo CD, need yours: they would make a new token each time.
tokenSecret: ""

# A group's Job fails once it has lost this many pods, or its containers have ended this often with
# an error. That ends a job that gets nowhere. Raise it for nodes that are often preempted.
# An excluded node uses up one retry with `cordonNodes`, and otherwise one at each restart.
# With `nodes`, each pod may be replaced this often.
retries: 20
# How long Kubernetes waits before it replaces the pods of a node that it has found to be lost.
lostNodeSeconds: 30
# How long a terminating pod has to finish its step and to write its checkpoint.
# In-memory checkpoints need time for two writes. The job logs how much, and 720 suits a large one.
terminationSeconds: 120
# How many of the job's excluded nodes are tainted. Above 0, the pods get the right to change nodes.
cordonNodes: 0
# Only the job's own pods may connect to its workers, since Gloo and NCCL check no token.
networkPolicy: true
# All containers run as this user and group.
user: 65532

lighthouse:
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 2Gi}
  nodeSelector: {}
  tolerations: []
