{{- define "waypost.nodePod" -}}
{{- with .root }}
{{- $name := include "waypost.fullname" . }}
{{- $etcd := .Values.etcd }}
{{- $domain := include "waypost.memberDomain" . }}
serviceAccountName: {{ include "waypost.nodeAccount" . | quote }}
automountServiceAccountToken: true # For the readiness probe, and to fetch the keys for logins.
containers:
  - name: waypost
    {{- if .Values.maintenance }}
    command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
    {{- else if $etcd.endpoints }}
    command: [waypost, serve]
    {{- else }}
    # The first three pods bootstrap the cluster, and the others join it. The command does not
    # depend on the number of replicas, so scaling restarts no pod.
    command:
      - sh
      - -c
      - |
        case "$POD" in
          *-[012]) exec waypost serve "$@" --cluster {{ range $i := until 3 }}{{ if $i }},{{ end }}{{ $name }}-{{ $i }}={{ $name }}-{{ $i }}.{{ $domain }}:8300{{ end }} ;;
          *) exec waypost serve "$@" --join {{ include "waypost.seeds" . }} ;;
        esac
      - waypost
    {{- end }}
    args:
      - --name=$(POD)
      - --advertise=$(POD).{{ $domain }}:8300
      - --public-name={{ include "waypost.serviceNames" (dict "root" . "name" $name) }}{{ range .Values.publicNames }},{{ . }}{{ end }}
      - --secret-file=/etc/waypost/secret
      {{- with concat .Values.apis (ternary (list "consul") list .Values.agents.enabled) | uniq | sortAlpha }}
      - --with={{ join "," . }}
      {{- end }}
      {{- if $etcd.endpoints }}
      {{- include "waypost.etcdOptions" . | nindent 6 }}
      {{- else }}
      - --backup-dir=/var/lib/waypost/backups
      {{- end }}
    env:
      - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
      {{- if $etcd.endpoints }}
      - {name: WAYPOST_SERVE_DATA_DIR, value: ""} # Overrides the image's default.
      {{- end }}
    ports:
      - {name: native, containerPort: 8300}
      - {name: https, containerPort: 8501}
    {{- if not .Values.maintenance }}
    # Probe port 8300, because a new node opens no other port until the cluster has formed.
    startupProbe: {tcpSocket: {port: 8300}, periodSeconds: 2, failureThreshold: 300}
    livenessProbe: {tcpSocket: {port: 8300}, timeoutSeconds: 5, failureThreshold: 6}
    # Cluster DNS caches a pod's old address for up to 30 s. The delay keeps an update or a drain
    # from stopping the next pod before all nodes and clients can reach this one.
    readinessProbe:
      initialDelaySeconds: 35
      exec: {command: [python, -ISc, {{ .Files.Get "ready.py" | toJson }}, {{ quote $name }}]}
      # Each probe starts Python, which is slow on a busy machine. An election fails one at most.
      periodSeconds: 4
      timeoutSeconds: 10
      failureThreshold: 2
    {{- end }}
    volumeMounts:
      - {name: data, mountPath: /var/lib/waypost}
      - {name: tmp, mountPath: /tmp}
      - {name: secret, mountPath: /etc/waypost, readOnly: true}
      {{- if $etcd.tlsSecret }}
      - {name: etcd, mountPath: /etc/etcd, readOnly: true}
      {{- end }}
volumes:
  {{- include "waypost.secretVolume" . | nindent 2 }}
  - {name: tmp, emptyDir: {}}
  {{- if $etcd.tlsSecret }}
  - {name: etcd, secret: {secretName: {{ quote $etcd.tlsSecret }}, defaultMode: 288}}
  {{- end }}
  {{- if $etcd.endpoints }}
  - {name: data, emptyDir: {}}
  {{- end }}
{{- end }}
{{- end }}

{{- $name := include "waypost.fullname" . }}
{{- $metadata := include "waypost.metadata" (dict "root" . "name" $name) }}
{{- if and (not .Values.etcd.endpoints) (or (lt (int .Values.replicas) 3) (gt (int .Values.replicas) 9)) }}
{{- fail "A cluster has 3 to 9 members. Change replicas, or set etcd.endpoints." }}
{{- end }}
{{- $account := include "waypost.nodeAccount" . }}
{{- if regexMatch (printf "^%s-(agent|trust|scale-down|sync-.*)$" $name) $account }}
{{- fail (printf "The service account %s is reserved for other pods of the chart. Change serviceAccount.name." $account) }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {{- include "waypost.metadata" (dict "root" . "name" (printf "%s-members" $name) "labels" (include "waypost.nodeLabels" . | fromYaml)) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Members must reach each other before they can become ready.
  selector: {{- include "waypost.nodeLabels" . | nindent 4 }}
  ports:
    - {name: native, port: 8300}
    - {name: metrics, port: 8501}
---
apiVersion: v1
kind: Service
metadata: {{- include "waypost.metadata" (dict "root" . "name" $name "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "waypost.nodeLabels" . | nindent 4 }}
  ports:
    - {name: native, port: 8300}
    - {name: https, port: 8501}
    - {name: dns, port: 8600, protocol: UDP}
    - {name: dns-tcp, port: 8600}
    {{- range $api, $port := include "waypost.apiPorts" . | fromYaml }}
    - {name: {{ $api }}, port: {{ $port }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "waypost.nodeLabels" . | nindent 6 }}
{{- if .Values.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "waypost.metadata" (dict "root" . "name" $account "annotations" .Values.serviceAccount.annotations) | nindent 2 }}
{{- else if .Values.serviceAccount.annotations }}
{{- fail "The chart cannot annotate a service account that it does not create. Remove serviceAccount.annotations." }}
{{- end }}
---
# For the readiness probe.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ quote $account }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- $metadata | nindent 2 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel # A new cluster needs its first three members to bootstrap.
  selector:
    matchLabels: {{- include "waypost.nodeLabels" . | nindent 6 }}
  template: {{- include "waypost.podTemplate" (dict "root" . "component" "node" "settings" (omit .Values "global") "spec" "waypost.nodePod") | nindent 4 }}
  {{- if not .Values.etcd.endpoints }}
  # Set no retention policy, or "kubectl scale --replicas=0" would delete all data. The scale-down
  # hook deletes the volumes of removed members.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }} }}
  {{- end }}
