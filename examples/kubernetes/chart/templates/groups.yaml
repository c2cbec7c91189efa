{{- $resources := omit (deepCopy .Values.resources) "nvidia.com/gpu" }}
{{- $gpus := int (include "everstep.gpus" .) }}
{{- if $gpus }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" $gpus)) }}
{{- end }}
{{- if and .Values.cordonNodes .Values.serviceAccountName }}
{{- fail "`cordonNodes` needs the chart's own account: leave `serviceAccountName` empty" }}
{{- end }}
{{- range $group := until (int .Values.groups) }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-{{ $group }}
  labels: {{- include "everstep.labels" . | nindent 4 }}
spec:
  completionMode: Indexed
  completions: {{ int .Values.nodesPerGroup }}
  parallelism: {{ int .Values.nodesPerGroup }}
  backoffLimit: {{ int .Values.retries }}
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
            - --nnodes={{ int .Values.nodesPerGroup }}
            - --nproc-per-node={{ include "everstep.workers" . }}
            - --max-restarts=auto
            - --term-timeout={{ sub .Values.terminationSeconds 10 }}
            - --cordon-nodes={{ int .Values.cordonNodes }}
            # The lighthouse's node may still be pulling the image.
            - --rdzv-conf=connect_timeout=600
            - --local-addr=$(POD_IP)
            {{- range concat .Values.options .Values.command }}
            {{- if kindIs "float64" . }}
            # Warning: Helm has read this as a number. Put it in quotes to keep its spelling.
            {{- end }}
            - {{ include "everstep.word" . }}
            {{- end }}
          env:
            {{- include "everstep.variables" . | nindent 12 }}
            - {name: NUM_REPLICA_GROUPS, value: "{{ int .Values.groups }}"}
            - {name: REPLICA_GROUP_ID, value: "{{ $group }}"}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: EVERSTEP_NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # The user number has no name and no home. Libraries ask for both.
            - {name: USER, value: everstep}
            - {name: HOME, value: /tmp}
            {{- range .Values.env }}
            - {{ toJson . }}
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
          persistentVolumeClaim:
            claimName: {{ .Values.volume.existingClaim | default .Release.Name | quote }}
        - name: tmp
          emptyDir: {}
        - name: shm
          emptyDir: {medium: Memory}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
{{- end }}
