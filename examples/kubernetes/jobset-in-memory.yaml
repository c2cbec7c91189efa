# Four pods train one model with in-memory checkpoints, and a fifth is a spare. Each has eight GPUs.
# Name this file in kustomization.yaml, in place of jobset.yaml. Needs JobSet 0.9 or newer (jobset.sigs.k8s.io).
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  replicatedJobs:
    - name: nodes
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 5 # --nnodes, and the spares
          parallelism: 5
          backoffLimitPerIndex: 10 # a pod that fails is replaced, but a job that gets nowhere must end
          maxFailedIndexes: 1 # the spares
          successPolicy:
            rules: [{succeededCount: 4}] # --nnodes, so that a pending spare does not keep the Job running
          # With this policy the pod of a node that has lost its power waits for an operator: docs/reference/clusters.md.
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
              terminationGracePeriodSeconds: 720 # for the current step and two writes: --term-timeout, and some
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
                    - --nnodes=4
                    - --nproc-per-node=gpu
                    - --max-restarts=auto # within the pod: a new pod would come after pauses that keep growing
                    - --restart-on-hang
                    - --term-timeout=710
                    - --rdzv-conf=connect_timeout=600,join_timeout=7200 # to wait for the lighthouse, and for a missing pod
                    - --local-addr=$(POD_IP)
                    - /app/fsdp_in_memory.py
                  env:
                    - name: JOBSET_UID
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-uid']"}
                    # A JobSet that is applied again is a new job, which the lighthouse must not take for the ended one.
                    - {name: EVERSTEP_JOB_ID, value: "train-$(JOBSET_UID)"}
                    - {name: EVERSTEP_LIGHTHOUSE, value: "everstep-lighthouse:29520"}
                    # A new pod finds what torch.compile has compiled in the others.
                    - {name: TORCHINDUCTOR_CACHE_DIR, value: /job/compile-cache}
                    # Triton's cache stays in the pod, since simultaneous compilations can crash on NFS.
                    - {name: TRITON_CACHE_DIR, value: /tmp/triton-cache}
                    - name: EVERSTEP_TOKEN
                      valueFrom:
                        secretKeyRef: {name: everstep-token, key: token}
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
                    # Five times the pod's weights and optimizer state, here 100 GiB, and 8 GiB for each worker.
                    requests: {memory: 564Gi}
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
