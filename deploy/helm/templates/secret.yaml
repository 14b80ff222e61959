{{- if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "waypost.fullname" .) }}
apiVersion: v1
kind: Secret
# The volumes outlive the release, and their nodes cannot start with another secret.
metadata: {{- include "waypost.metadata" (dict "root" . "name" (include "waypost.fullname" .) "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
data:
  secret: {{ dig "data" "secret" (randBytes 32 | sha256sum | b64enc) $existing }}
{{- end }}
