{{/* What the pods of the lighthouse and of the groups have in common. */}}

{{- define "everstep.labels" -}}
app.kubernetes.io/name: everstep
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "everstep.image" -}}
{{ required "set `image` to one with torch, Everstep and your script" .Values.image | quote }}
{{- end }}

{{- define "everstep.variables" -}}
- {name: EVERSTEP_LIGHTHOUSE, value: "{{ .Release.Name }}-lighthouse:29520"}
- {name: EVERSTEP_JOB_ID, value: {{ .Release.Name | quote }}}
- name: EVERSTEP_TOKEN
  valueFrom:
    secretKeyRef:
      name: {{ .Values.tokenSecret | default (printf "%s-token" .Release.Name) | quote }}
      key: token
{{- end }}

{{- define "everstep.pod" -}}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ int .Values.user }}
  runAsGroup: {{ int .Values.user }}
  fsGroup: {{ int .Values.user }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "everstep.container" -}}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "everstep.lostNodeTolerations" -}}
{{- range list "not-ready" "unreachable" }}
- key: node.kubernetes.io/{{ . }}
  operator: Exists
  effect: NoExecute
  tolerationSeconds: {{ int $.Values.lostNodeSeconds }}
{{- end }}
{{- end }}

{{/* Prefers a node without another pod of this release, so that few of them fail together. */}}
{{- define "everstep.apart" -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "everstep.labels" . | nindent 14 }}
{{- end }}

{{/* Helm reads a number from a file as a float, and would print a million as 1e+06. */}}
{{- define "everstep.word" -}}
{{ if kindIs "string" . }}{{ quote . }}{{ else }}{{ toJson . | quote }}{{ end }}
{{- end }}

{{/* The GPUs of a group's pod. A number in `resources` wins over `gpusPerNode`. */}}
{{- define "everstep.gpus" -}}
{{- $gpus := .Values.gpusPerNode }}
{{- range list .Values.resources.requests .Values.resources.limits }}
{{- $given := index (default dict .) "nvidia.com/gpu" }}
{{- if not (kindIs "invalid" $given) }}{{ $gpus = $given }}{{ end }}
{{- end }}
{{- int $gpus }}
{{- end }}

{{/* A pod may hold more GPUs than it has workers, but not fewer. */}}
{{- define "everstep.workers" -}}
{{ max 1 (min .Values.gpusPerNode (include "everstep.gpus" .)) }}
{{- end }}

{{/* A pod holds two copies of its state and two of another pod's, in 80 % of its free memory. */}}
{{- define "everstep.memory" -}}
{{- if not .Values.stateGiBPerNode }}
{{- fail "with `nodes`, set `stateGiBPerNode` to the size of one pod's weights and optimizer state, or request `memory` in `resources`" }}
{{- end }}
{{- add (ceil (mulf 5 .Values.stateGiBPerNode)) (mul 8 (include "everstep.workers" .)) }}Gi
{{- end }}

{{/* The claim that the pods mount on /job, or nothing if a bucket takes its place. */}}
{{- define "everstep.claim" -}}
{{ .Values.volume.existingClaim | default (ternary .Release.Name "" (empty (.Values.bucket).url)) }}
{{- end }}

{{/* The GiB in a quantity of Kubernetes, such as 1.5Ti or 500G, or 0 if it has another form. */}}
{{- define "everstep.gib" -}}
{{- $bytes := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- $number := regexFind "^[0-9.]+([eE][0-9]+)?" (toString .) }}
{{- divf (mulf $number (get $bytes (trimPrefix $number (toString .)))) 1073741824 }}
{{- end }}
