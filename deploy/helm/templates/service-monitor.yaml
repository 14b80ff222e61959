{{- if .Values.serviceMonitor.enabled }}
{{- $secret := required "Prometheus needs a token. Set serviceMonitor.secret." .Values.serviceMonitor.secret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "waypost.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  jobLabel: app.kubernetes.io/name # The alerts expect the job "waypost".
  selector:
    matchLabels: {{- include "waypost.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: 15s
      scheme: https
      authorization:
        credentials: {name: {{ quote $secret }}, key: token}
      tlsConfig:
        serverName: {{ include "waypost.host" . }}
        ca:
          secret: {name: {{ quote $secret }}, key: ca.crt}
{{- end }}
