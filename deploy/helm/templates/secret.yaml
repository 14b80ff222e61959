{{- if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "waypost.labels" . | nindent 4 }}
  # The volumes outlive the release, and their nodes cannot start with another secret.
  annotations: {helm.sh/resource-policy: keep}
data:
  secret: {{ dig "data" "secret" (randBytes 32 | sha256sum | b64enc) $existing }}
{{- end }}
