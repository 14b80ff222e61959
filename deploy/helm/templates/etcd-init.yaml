{{- define "waypost.etcdInitPod" -}}
automountServiceAccountToken: false
restartPolicy: Never
containers:
  - name: etcd-init
    command: [waypost, cluster, init]
    args: {{- include "waypost.etcdOptions" .root | nindent 6 }}
{{- with .root.Values.etcd.tlsSecret }}
    volumeMounts:
      - {name: etcd, mountPath: /etc/etcd, readOnly: true}
      - {name: tmp, mountPath: /tmp}  # A Python without memfd_create checks the key in a file.
volumes:
  - {name: tmp, emptyDir: {medium: Memory}}
  - {name: etcd, secret: {secretName: {{ quote . }}, defaultMode: 288}}
{{- end }}
{{- end }}

{{- if .Values.etcd.endpoints }}
{{- $hook := dict "helm.sh/hook" "pre-install" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
# Only the installation creates the registry. If etcd later loses its data, the nodes refuse to start.
apiVersion: batch/v1
kind: Job
metadata: {{- include "waypost.metadata" (dict "root" . "name" (printf "%s-etcd-init" (include "waypost.fullname" .)) "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 2
  template: {{- include "waypost.podTemplate" (dict "root" . "component" "etcd-init" "settings" .Values.jobs "spec" "waypost.etcdInitPod") | nindent 4 }}
{{- end }}
