{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
# This policy closes all ports of all pods, and the next ones open some. Outgoing traffic is not
# restricted, because health checks connect to any registered address.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "waypost.metadata" (dict "root" . "name" (include "waypost.fullname" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "waypost.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  {{- with $policy.extraIngress }}
  ingress: {{ toJson . }}
  {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "waypost.metadata" (dict "root" . "name" (printf "%s-nodes" (include "waypost.fullname" .))) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "waypost.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Other nodes, agents, syncs and Jobs.
    - from:
        - podSelector:
            matchLabels: {{- include "waypost.labels" . | nindent 14 }}
      ports: [{port: 8300}]
    {{- /* Omit the rule for an empty list, which Kubernetes would read as "everyone". */}}
    {{- with $policy.clients }}
    - from: {{ toJson . }}
      ports: [{port: 8300}, {port: 8501}, {port: 8600}, {port: 8600, protocol: UDP}
        {{- range include "waypost.apiPorts" $ | fromYaml }}, {port: {{ . }}}{{ end }}]
    {{- end }}
{{- if and .Values.agents.enabled $policy.agentClients }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "waypost.metadata" (dict "root" . "name" (printf "%s-agent" (include "waypost.fullname" .))) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "waypost.agentLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ toJson $policy.agentClients }}
      ports: [{port: 8500}, {port: 8600}, {port: 8600, protocol: UDP}]
{{- end }}
{{- end }}
