{{- if not (or .Values.etcd.endpoints .Values.maintenance) }}
{{- $name := printf "%s-scale-down" (include "waypost.fullname" .) }}
{{- $pods := list }}
{{- range untilStep (int .Values.replicas) 9 1 }}
{{- $pods = append $pods (printf "%s-%d" (include "waypost.fullname" $) .) }}
{{- end }}
{{- if $pods }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "waypost.metadata" (dict "root" . "name" $name "annotations" $hook) }}
# All four objects are hooks, because Argo CD runs the Job before it has installed anything else.
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, delete]
    resourceNames:
      {{- range $pods }}
      - data-{{ . }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "waypost.metadata" (dict "root" . "name" $name "annotations" (merge (dict "helm.sh/hook-weight" "1") $hook)) | nindent 2 }}
spec:
  backoffLimit: 2
  template: {{- include "waypost.podTemplate" (dict "root" . "component" "scale-down" "settings" .Values.jobs "spec" "waypost.adminJob" "account" $name "args" $pods) | nindent 4 }}
{{- end }}
{{- end }}
