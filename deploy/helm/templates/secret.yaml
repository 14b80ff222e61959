{{- $name := include "waypost.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- if not (or .Values.existingSecret (lookup "v1" "Secret" $namespace $name)) }}
{{- /* With a connection, even an empty list has metadata. Helm itself needs to list Secrets. */}}
{{- if not (lookup "v1" "Secret" $namespace "") }}
{{- fail "Without access to the cluster, as in 'helm template' or Argo CD, each rendering would replace the cluster secret. Store the output of 'waypost cluster secret' in a Secret under the key 'secret', and set existingSecret to its name." }}
{{- end }}
{{- if or .Release.IsUpgrade (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name)) }}
{{- fail (printf "The Secret %s is missing, and a new cluster secret would not match the existing data. Restore the Secret from your backup or from data/keys/cluster-secret on a node's volume, or set existingSecret." $name) }}
{{- end }}
apiVersion: v1
kind: Secret
# A hook is not part of the release, so upgrades, rollbacks and "helm uninstall" leave it unchanged.
metadata: {{- include "waypost.metadata" (dict "root" . "name" $name "annotations" (dict "helm.sh/hook" "pre-install")) | nindent 2 }}
data:
  secret: {{ randBytes 32 | sha256sum | b64enc }}
{{- end }}
