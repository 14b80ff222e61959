{{- define "waypost.agentPod" -}}
{{- $name := printf "%s-agent" (include "waypost.fullname" .root) -}}
serviceAccountName: {{ $name }}
automountServiceAccountToken: false
containers:
  - name: agent
    command: [waypost, agent]
    args:
      - --server=@/var/run/secrets/waypost/server
      - --name=$(MACHINE)
      - --advertise=$(MACHINE_IP)
      - --host=0.0.0.0
      - --tokens-from={{ join "," .root.Values.agents.tokensFrom }}
      {{- range include "waypost.serviceNames" (dict "root" .root "name" $name) | splitList "," }}
      - --public-name={{ . }}
      {{- end }}
      - --data-dir=/var/lib/waypost/agent
    env:
      - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      - {name: MACHINE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
    # Do not probe /readyz, because an agent serves lookups while the registry is unreachable.
    readinessProbe: {tcpSocket: {port: 8500}, periodSeconds: 2}
    volumeMounts:
      - {name: data, mountPath: /var/lib/waypost}
      - {name: login, mountPath: /var/run/secrets/waypost, readOnly: true}
volumes:
  - {name: data, emptyDir: {}}
  {{- include "waypost.loginVolume" (dict "root" .root "rule" "helm-agents") | nindent 2 }}
{{- end }}

{{- if .Values.agents.enabled }}
{{- if semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version }}
{{- fail "Before Kubernetes 1.30, a pod's token does not name its machine. Upgrade Kubernetes, or disable the agents." }}
{{- end }}
{{- $metadata := include "waypost.metadata" (dict "root" . "name" (printf "%s-agent" (include "waypost.fullname" .))) }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
# The level "restricted" forbids host ports, so this Service routes to the agent of the client's machine.
apiVersion: v1
kind: Service
metadata: {{- $metadata | nindent 2 }}
spec:
  internalTrafficPolicy: Local
  selector: {{- include "waypost.agentLabels" . | nindent 4 }}
  ports:
    - {name: http, port: 8500}
    - {name: dns, port: 8600, protocol: UDP}
    - {name: dns-tcp, port: 8600}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "waypost.agentLabels" . | nindent 6 }}
  template: {{- include "waypost.podTemplate" (dict "root" . "component" "agent" "settings" .Values.agents "spec" "waypost.agentPod") | nindent 4 }}
{{- end }}
