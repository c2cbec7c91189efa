# Four replica groups of two pods each, with eight GPUs in a pod. Needs JobSet (jobset.sigs.k8s.io).
# The 16 ranks of a group hold one copy of the model: train.py shards it, or averages among them (docs/sharded.md).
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
          backoffLimit: 1000 # a pod that fails is replaced; the other groups never notice
          podFailurePolicy:
            rules:
              - action: Ignore
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: FailJob # and the JobSet with it. Usage, configuration, do not restart: docs/command-line.md
                onExitCodes: {containerName: agent, operator: In, values: [2, 90, 93]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120 # for the current step: --term-timeout, and some
              containers:
                - name: agent
                  image: registry.example.com/everstep:latest
                  command: [everstep, run]
                  args:
                    - --nnodes=2
                    - --nproc-per-node=gpu
                    - --max-restarts=100
                    - --term-timeout=110
                    - --local-addr=$(POD_IP)
                    - train.py
                  env:
                    - {name: EVERSTEP_LIGHTHOUSE, value: "everstep-lighthouse:29520"}
                    - {name: EVERSTEP_JOB_ID, value: train}
                    - {name: NUM_REPLICA_GROUPS, value: "4"}
                    - name: EVERSTEP_TOKEN
                      valueFrom:
                        secretKeyRef: {name: everstep-token, key: token}
                    - name: REPLICA_GROUP_ID
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/job-index']"}
                    - name: POD_IP
                      valueFrom:
                        fieldRef: {fieldPath: status.podIP}
                  resources:
                    limits: {nvidia.com/gpu: 8}
                  volumeMounts:
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: shm
                  emptyDir: {medium: Memory}
