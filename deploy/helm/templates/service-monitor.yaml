{{- if .Values.serviceMonitor.enabled }}
{{- $secret := required "Prometheus needs a token. Set serviceMonitor.secret." .Values.serviceMonitor.secret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "waypost.metadata" (dict "root" . "name" (include "waypost.fullname" .) "labels" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "waypost.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: 15s
      scheme: https
      relabelings:
        - {action: replace, targetLabel: job, replacement: waypost} # The alerts expect this job.
      authorization:
        credentials: {name: {{ quote $secret }}, key: token}
      tlsConfig:
        serverName: {{ include "waypost.host" . }}
        ca:
          secret: {name: {{ quote $secret }}, key: ca.crt}
{{- end }}
