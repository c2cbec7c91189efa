# Four replica groups of two pods each, with eight GPUs in a pod. Needs JobSet 0.9 or newer (jobset.sigs.k8s.io).
# The 16 ranks of a group hold one copy of the model: train.py shards it, or averages among them (docs/guides/sharded.md).
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  replicatedJobs:
    - name: group
      replicas: 4 # NUM_REPLICA_GROUPS
      template:
        spec:
          completionMode: Indexed
          completions: 2 # --nnodes
          parallelism: 2
          backoffLimit: 10 # a pod that fails is replaced, but a job that gets nowhere must end
          # With this policy the pod of a node that has lost its power waits for an operator: docs/integrations/kubernetes.md.
          podFailurePolicy:
            rules:
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              # The node was excluded or drained. Cordon an excluded node, or its pods keep returning to it.
              - action: Ignore
                onExitCodes: {containerName: agent, operator: In, values: [92]}
              - action: FailJob # and the JobSet with it. Usage, configuration, do not restart: docs/reference/command-line.md
                onExitCodes: {containerName: agent, operator: In, values: [2, 90, 93]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120 # for the current step: --term-timeout, and some
              automountServiceAccountToken: false
              securityContext:
                runAsNonRoot: true
                runAsUser: 65532
                runAsGroup: 65532
                fsGroup: 65532
                fsGroupChangePolicy: OnRootMismatch
                seccompProfile: {type: RuntimeDefault}
              containers:
                - name: agent
                  image: registry.example.com/everstep:latest
                  workingDir: /job # so the script's checkpoints and logs are on the volume
                  command: [everstep, run]
                  args:
                    - --nnodes=2
                    - --nproc-per-node=gpu
                    - --max-restarts=auto # within the pod: a new pod would come after pauses that keep growing
                    - --term-timeout=110
                    - --rdzv-conf=connect_timeout=600 # the lighthouse's node may still be pulling the image
                    - --local-addr=$(POD_IP)
                    - /app/train.py
                  env:
                    - name: JOBSET_UID
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-uid']"}
                    # A JobSet that is applied again is a new job, which the lighthouse must not take for the ended one.
                    - {name: EVERSTEP_JOB_ID, value: "train-$(JOBSET_UID)"}
                    - {name: EVERSTEP_LIGHTHOUSE, value: "everstep-lighthouse:29520"}
                    - {name: NUM_REPLICA_GROUPS, value: "4"}
                    # A new pod finds what torch.compile has compiled in the others.
                    - {name: TORCHINDUCTOR_CACHE_DIR, value: /job/compile-cache}
                    # Triton's cache stays in the pod, since simultaneous compilations can crash on NFS.
                    - {name: TRITON_CACHE_DIR, value: /tmp/triton-cache}
                    - name: EVERSTEP_TOKEN
                      valueFrom:
                        secretKeyRef: {name: everstep-token, key: token}
                    - name: REPLICA_GROUP_ID
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/job-index']"}
                    - name: POD_IP
                      valueFrom:
                        fieldRef: {fieldPath: status.podIP}
                    - name: EVERSTEP_NODE_NAME
                      valueFrom:
                        fieldRef: {fieldPath: spec.nodeName}
                    # The user number has no name and no home. Libraries ask for both.
                    - {name: USER, value: everstep}
                    - {name: HOME, value: /tmp}
                  resources:
                    limits: {nvidia.com/gpu: 8}
                  securityContext:
                    readOnlyRootFilesystem: true
                    allowPrivilegeEscalation: false
                    capabilities: {drop: [ALL]}
                  volumeMounts:
                    - {name: job, mountPath: /job}
                    - {name: tmp, mountPath: /tmp}
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: job
                  persistentVolumeClaim: {claimName: train} # volume.yaml
                - name: tmp
                  emptyDir: {}
                - name: shm
                  emptyDir: {medium: Memory}
