{{- if .Values.agents.enabled }}
# The level "restricted" forbids host ports, so this Service routes to the agent of the client's machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "waypost.labels" . | nindent 4 }}
spec:
  internalTrafficPolicy: Local
  selector:
    {{- include "waypost.labels" . | nindent 4 }}
    app.kubernetes.io/component: agent
  ports:
    - {name: http, port: 8500}
    - {name: dns, port: 8600, protocol: UDP}
    - {name: dns-tcp, port: 8600}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "waypost.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "waypost.labels" . | nindent 6 }}
      app.kubernetes.io/component: agent
  template:
    metadata:
      labels:
        {{- include "waypost.labels" . | nindent 8 }}
        app.kubernetes.io/component: agent
    spec:
      {{- include "waypost.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: agent
          {{- include "waypost.container" . | nindent 10 }}
          command: [waypost, agent]
          args:
            - --server=@/etc/waypost/token
            - --name=$(MACHINE)
            - --advertise=$(MACHINE_IP)
            - --host=0.0.0.0
            - --public-name={{ .Release.Name }}-agent.{{ .Release.Namespace }}.svc
            - --data-dir=/var/lib/waypost/agent
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: MACHINE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          # Do not probe /readyz, because an agent serves lookups while the registry is unreachable.
          readinessProbe: {tcpSocket: {port: 8500}, periodSeconds: 2}
          resources: {{ toJson .Values.agents.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/waypost}
            - {name: token, mountPath: /etc/waypost, readOnly: true}
      volumes:
        - {name: data, emptyDir: {}}
        - name: token
          secret:
            secretName: {{ required "Agents need a token. Set agents.tokenSecret." .Values.agents.tokenSecret | quote }}
            defaultMode: 288
{{- end }}
