{{- if .Values.networkPolicy }}
# The lighthouse is not covered. It checks the token, and people and Prometheus have to reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-groups
  labels: {{- include "everstep.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "everstep.labels" . | nindent 6 }}
      app.kubernetes.io/component: group
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "everstep.labels" . | nindent 14 }}
{{- end }}
