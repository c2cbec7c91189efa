{{- $resources := omit (deepCopy .Values.resources) "nvidia.com/gpu" }}
{{- $gpus := int (include "everstep.gpus" .) }}
{{- if $gpus }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" $gpus)) }}
{{- end }}
{{- if and .Values.cordonNodes .Values.serviceAccountName }}
{{- fail "`cordonNodes` needs the chart's own account: leave `serviceAccountName` empty" }}
{{- end }}
{{- $jobs := int .Values.groups }}
{{- $nodes := int .Values.nodesPerGroup }}
{{- if .Values.nodes }}
{{- $jobs = 1 }}
{{- $nodes = int .Values.nodes }}
{{- if not (or ($resources.requests).memory ($resources.limits).memory) }}
{{- $resources = merge $resources (dict "requests" (dict "memory" (include "everstep.memory" .))) }}
{{- end }}
{{- if gt (int .Values.minNodes) $nodes }}
{{- fail "`minNodes` is above `nodes`: set `nodes` to the most pods that train, and `minNodes` to the fewest" }}
{{- end }}
{{- else if or .Values.spares .Values.stateGiBPerNode .Values.minNodes }}
{{- fail "`spares`, `minNodes` and `stateGiBPerNode` need `nodes`: set it to the number of pods that train" }}
{{- end }}
{{- $minNodes := int (.Values.minNodes | default $nodes) }}
{{- $bucket := .Values.bucket | default dict }}
{{- if and $bucket.url (not (regexMatch "^[a-z0-9]+://." $bucket.url)) }}
{{- fail "`bucket.url` must be a URL such as s3://bucket/run-7. For a path, use `volume`" }}
{{- else if and $bucket.secret (not $bucket.url) }}
{{- fail "`bucket.secret` needs `bucket.url`: set it to a URL such as s3://bucket/run-7" }}
{{- end }}
{{- range $group := until $jobs }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-{{ if .Values.nodes }}nodes{{ else }}{{ $group }}{{ end }}
  labels: {{- include "everstep.labels" . | nindent 4 }}
spec:
  completionMode: Indexed
  completions: {{ add $nodes .Values.spares }}
  parallelism: {{ add $nodes .Values.spares }}
  {{- if .Values.nodes }}
  # One preemption of all pods would use up a limit that they share.
  backoffLimitPerIndex: {{ int .Values.retries }}
  maxFailedIndexes: {{ sub (add $nodes .Values.spares) $minNodes }}
  # A pod that is still pending at the end would start then, and wait for a job that is over. The
  # spares alone are not enough, since they exit before the others have written the last checkpoint.
  successPolicy:
    rules: [{succeededCount: {{ min $nodes (max $minNodes (add1 .Values.spares)) }}}]
  {{- else }}
  backoffLimit: {{ int .Values.retries }}
  {{- end }}
  # There is no podFailurePolicy. With one, the pod of a node without power is never replaced.
  template:
    metadata:
      labels:
        {{- include "everstep.labels" . | nindent 8 }}
        app.kubernetes.io/component: group
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- range $name := list "priorityClassName" "runtimeClassName" "serviceAccountName" }}
      {{- with get $.Values $name }}
      {{ $name }}: {{ quote . }}
      {{- end }}
      {{- end }}
      {{- if .Values.cordonNodes }}
      # The pod of an excluded node must end, so that another node gets its successor.
      restartPolicy: Never
      serviceAccountName: {{ .Release.Name }}-cordon
      {{- else if .Values.nodes }}
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- else }}
      # A new pod would come after a pause that doubles with each failure in the Job's life.
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      {{- end }}
      terminationGracePeriodSeconds: {{ int .Values.terminationSeconds }}
      {{- include "everstep.pod" . | nindent 6 }}
      {{- include "everstep.apart" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations:
        {{- include "everstep.lostNodeTolerations" . | trim | nindent 8 }}
        {{- range .Values.tolerations }}
        - {{ toJson . }}
        {{- end }}
      containers:
        - name: agent
          image: {{ include "everstep.image" . }}
          workingDir: /job
          command: [everstep, run]
          args:
            - --nnodes={{ if lt $minNodes $nodes }}{{ $minNodes }}:{{ end }}{{ $nodes }}
            - --nproc-per-node={{ include "everstep.workers" . }}
            - --max-restarts=auto
            - --term-timeout={{ sub .Values.terminationSeconds 10 }}
            - --cordon-nodes={{ int .Values.cordonNodes }}
            # The lighthouse's node may still be pulling the image.
            {{- if .Values.nodes }}
            - --rdzv-conf=connect_timeout=600,join_timeout={{ int .Values.waitSeconds }}
            - --restart-on-hang
            {{- else }}
            - --rdzv-conf=connect_timeout=600
            {{- end }}
            - --local-addr=$(POD_IP)
            {{- range concat .Values.options .Values.command }}
            {{- if kindIs "float64" . }}
            # Warning: Helm has read this as a number. Put it in quotes to keep its spelling.
            {{- end }}
            - {{ include "everstep.word" . }}
            {{- end }}
          env:
            {{- include "everstep.variables" . | nindent 12 }}
            # On a volume, a new pod finds what torch.compile has compiled in the others.
            - {name: TORCHINDUCTOR_CACHE_DIR, value: /job/compile-cache}
            # Triton's cache stays in the pod, since simultaneous compilations can crash on NFS.
            - {name: TRITON_CACHE_DIR, value: /tmp/triton-cache}
            {{- if not .Values.nodes }}
            - {name: NUM_REPLICA_GROUPS, value: "{{ int .Values.groups }}"}
            - {name: REPLICA_GROUP_ID, value: "{{ $group }}"}
            {{- end }}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: EVERSTEP_NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # The user number has no name and no home. Libraries ask for both.
            - {name: USER, value: everstep}
            - {name: HOME, value: /tmp}
            {{- with $bucket.url }}
            - {name: CHECKPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          {{- with $bucket.secret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson $resources }}
          {{- include "everstep.container" . | nindent 10 }}
          volumeMounts:
            - {name: job, mountPath: /job}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: job
          {{- with include "everstep.claim" . }}
          persistentVolumeClaim:
            claimName: {{ quote . }}
          {{- else }}
          emptyDir: {}
          {{- end }}
        - name: tmp
          emptyDir: {}
        - name: shm
          emptyDir: {medium: Memory}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
{{- end }}
