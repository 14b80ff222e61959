{{- define "waypost.syncPod" -}}
serviceAccountName: {{ .account }}
containers:
  - name: sync
    command: [waypost, sync]
    args:
      - --from=kubernetes:///{{ .namespace }}
      - --ready-file=/tmp/ready
    env:
      - {name: WAYPOST, value: "@/var/run/secrets/waypost/server"}
    readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      - {name: login, mountPath: /var/run/secrets/waypost, readOnly: true}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- include "waypost.loginVolume" (dict "root" .root "rule" (include "waypost.syncRule" .namespace)) | nindent 2 }}
{{- end }}

{{- /* Each namespace has its own sync and trust rule, so it cannot use the quota of another. */}}
{{- range .Values.sync.namespaces }}
{{- $name := printf "%s-sync-%s" (include "waypost.fullname" $) . }}
{{- $metadata := include "waypost.metadata" (dict "root" $ "name" $name) }}
{{- $role := printf "%s-%s-sync" $.Release.Namespace (include "waypost.fullname" $) }}
{{- $roleMetadata := include "waypost.metadata" (dict "root" $ "name" $role) }}
{{- $labels := dict "app.kubernetes.io/component" "sync" "waypost-sync" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $roleMetadata | nindent 2 }}
  namespace: {{ quote . }}
rules:
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $roleMetadata | nindent 2 }}
  namespace: {{ quote . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }} }
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }} }
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {{ merge (include "waypost.labels" $ | fromYaml) $labels | toJson }}
  template: {{- include "waypost.podTemplate" (dict "root" $ "component" "sync" "labels" $labels "settings" $.Values.sync "spec" "waypost.syncPod" "account" $name "namespace" .) | nindent 4 }}
{{- end }}
