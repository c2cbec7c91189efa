apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-lighthouse
  labels: {{- include "everstep.labels" . | nindent 4 }}
spec:
  replicas: 1
  # Two lighthouses that share no journal must not serve one job.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "everstep.labels" . | nindent 6 }}
      app.kubernetes.io/component: lighthouse
  template:
    metadata:
      labels:
        {{- include "everstep.labels" . | nindent 8 }}
        app.kubernetes.io/component: lighthouse
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ int .Values.terminationSeconds }}
      {{- include "everstep.pod" . | nindent 6 }}
      {{- include "everstep.apart" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.lighthouse.nodeSelector }}
      tolerations:
        {{- include "everstep.lostNodeTolerations" . | trim | nindent 8 }}
        {{- range .Values.lighthouse.tolerations }}
        - {{ toJson . }}
        {{- end }}
      containers:
        - name: lighthouse
          image: {{ include "everstep.image" . }}
          command: [everstep, lighthouse]
          args: [--bind, 0.0.0.0, --port, "29520", --state-dir, /state, --log-format, json]
          env: {{- include "everstep.variables" . | nindent 12 }}
          ports:
            - {name: link, containerPort: 29520}
          startupProbe:
            httpGet: {path: /healthz, port: link}
            periodSeconds: 1
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /healthz, port: link}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: link}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          # `helm uninstall` deletes all pods at once, and groups need the lighthouse to leave and
          # save. It must not stay longer than that: its successor would serve the same job.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    sleep 5
                    while everstep status --lighthouse 127.0.0.1:29520 --json | grep -q '"state": "leaving"'; do
                      sleep 2
                    done
          resources: {{ toJson .Values.lighthouse.resources }}
          {{- include "everstep.container" . | nindent 10 }}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # A persistent volume would stay attached to a dead node for minutes. This journal outlives
        # the container, and the lighthouse of a new pod learns of the job from the groups.
        - name: state
          emptyDir: {}
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-lighthouse
  labels: {{- include "everstep.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "everstep.labels" . | nindent 4 }}
    app.kubernetes.io/component: lighthouse
  ports:
    - {name: link, port: 29520, targetPort: link}
