{{- if not .Values.tokenSecret }}
{{- $name := printf "%s-token" .Release.Name }}
{{- $known := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "everstep.labels" . | nindent 4 }}
data:
  # An upgrade keeps the token, since the running pods have it.
  token: {{ dig "data" "token" (randAlphaNum 43 | b64enc) $known }}
{{- end }}
