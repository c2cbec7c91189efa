# The lighthouse of any number of jobs: kubectl apply -f lighthouse.yaml, after making the token (see the README).
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: everstep-lighthouse
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: everstep-lighthouse
  labels: {app: everstep-lighthouse}
spec:
  replicas: 1
  strategy: {type: Recreate} # two of them must never have the state directory
  selector:
    matchLabels: {app: everstep-lighthouse}
  template:
    metadata:
      labels: {app: everstep-lighthouse}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      tolerations: # by default a lost node keeps its pods for five minutes
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: lighthouse
          image: registry.example.com/everstep:latest
          command: [everstep, lighthouse]
          args: [--bind, 0.0.0.0, --port, "29520", --state-dir, /state, --log-format, json]
          env:
            - name: EVERSTEP_TOKEN
              valueFrom:
                secretKeyRef: {name: everstep-token, key: token}
          ports:
            - {name: link, containerPort: 29520}
          # The port opens once the journal has been read: who answers is ready.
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
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: state
          persistentVolumeClaim: {claimName: everstep-lighthouse}
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: everstep-lighthouse
spec:
  selector: {app: everstep-lighthouse}
  ports:
    - {name: link, port: 29520, targetPort: link}
