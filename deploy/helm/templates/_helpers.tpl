{{- define "waypost.labels" -}}
app.kubernetes.io/name: waypost
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "waypost.nodeLabels" -}}
{{ include "waypost.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "waypost.host" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "waypost.memberDomain" -}}
{{ .Release.Name }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The first three nodes, which exist at every cluster size. */}}
{{- define "waypost.seeds" -}}
{{- range $i := until (int (min 3 .Values.replicas)) -}}
{{ if $i }},{{ end }}{{ $.Release.Name }}-{{ $i }}.{{ include "waypost.memberDomain" $ }}:8300
{{- end -}}
{{- end }}

{{- define "waypost.etcdOptions" -}}
- --etcd={{ join "," .Values.etcd.endpoints }}
- --etcd-prefix={{ .Values.etcd.prefix }}
{{- if .Values.etcd.tlsSecret }}
- --etcd-ca=/etc/etcd/ca.crt
- --etcd-cert=/etc/etcd/tls.crt
- --etcd-key=/etc/etcd/tls.key
{{- end }}
{{- end }}

{{- define "waypost.secretVolume" -}}
- name: secret
  secret: {secretName: {{ .Values.existingSecret | default .Release.Name | quote }}, defaultMode: 288}
{{- end }}

{{/* The settings of every pod. They meet the Pod Security level "restricted". */}}
{{- define "waypost.pod" -}}
# A Service named waypost would otherwise set variables such as WAYPOST_PORT.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "waypost.container" -}}
image: "{{ required "The image is not set. Set image.repository." .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "waypost.scaleDownMetadata" -}}
name: {{ .Release.Name }}-scale-down
labels: {{- include "waypost.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
