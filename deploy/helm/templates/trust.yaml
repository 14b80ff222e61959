{{- $name := printf "%s-trust" (include "waypost.fullname" .) }}
{{- $configMap := printf "%s-logins" (include "waypost.fullname" .) }}
{{- $metadata := include "waypost.metadata" (dict "root" . "name" $name) }}
# The Job below fills this ConfigMap with connection strings, which contain no secret.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "waypost.metadata" (dict "root" . "name" $configMap) | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $configMap }}], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
{{- if not .Values.maintenance }}
{{- $subject := printf "--subject=system:serviceaccount:%s:%s" .Release.Namespace (include "waypost.fullname" .) }}
{{- $rules := dict }}
{{- if .Values.agents.enabled }}
{{- $_ := set $rules "helm-agents" (list (print $subject "-agent") "--claim=/kubernetes.io/node/name={name}" "--agent={name}") }}
{{- end }}
{{- range .Values.sync.namespaces }}
{{- $_ := set $rules (include "waypost.syncRule" .) (list (print $subject "-sync-" .) (printf "--register=%s/*" .) (printf "--resolve=%s/*" .)) }}
{{- end }}
{{- $arguments := dict "config_map" $configMap "audience" (include "waypost.host" .) "token_file" "/var/run/secrets/waypost/token" "rules" $rules }}
{{- $template := include "waypost.podTemplate" (dict "root" . "component" "trust" "settings" .Values.jobs "spec" "waypost.adminJob" "account" $name "args" (list (toJson $arguments))) }}
---
# This Job is not a hook, because "helm --wait" would run a hook only after the agents are ready,
# and they wait for the Job. A Job cannot be changed, so each revision has a Job with a new name.
apiVersion: batch/v1
kind: Job
metadata: {{- include "waypost.metadata" (dict "root" . "name" (printf "%s-%s" (trunc 54 $name) (print .Release.Revision $template | sha256sum | trunc 8))) | nindent 2 }}
spec:
  template: {{- $template | nindent 4 }}
{{- end }}
