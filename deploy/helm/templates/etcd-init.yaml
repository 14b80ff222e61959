{{- if .Values.etcd.endpoints }}
# Only the installation creates the registry. If etcd later loses its data, the nodes refuse to start.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-etcd-init
  labels: {{- include "waypost.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    spec:
      {{- include "waypost.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      restartPolicy: Never
      containers:
        - name: etcd-init
          {{- include "waypost.container" . | nindent 10 }}
          command: [waypost, cluster, init]
          args:
            {{- include "waypost.etcdOptions" . | nindent 12 }}
          resources: {requests: {cpu: 50m, memory: 96Mi}}
      {{- with .Values.etcd.tlsSecret }}
          volumeMounts:
            - {name: etcd, mountPath: /etc/etcd, readOnly: true}
      volumes:
        - {name: etcd, secret: {secretName: {{ quote . }}, defaultMode: 288}}
      {{- end }}
{{- end }}
