{{/*
The name of the nodes, and the start of all other names. Kubernetes cannot create the pods of a
StatefulSet whose name has more than 52 characters.
*/}}
{{- define "waypost.fullname" -}}
{{- $name := .Values.nameOverride | default "" -}}
{{- if .Values.fullnameOverride -}}
{{ .Values.fullnameOverride }}
{{- else if contains $name .Release.Name -}}
{{ .Release.Name }}
{{- else -}}
{{ printf "%s-%s" .Release.Name $name | trunc 52 | trimAll "-" }}
{{- end -}}
{{- end }}

{{- define "waypost.nodeAccount" -}}
{{ .Values.serviceAccount.name | default (ternary (include "waypost.fullname" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{- define "waypost.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "waypost" | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "waypost.nodeLabels" -}}
{{ include "waypost.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "waypost.agentLabels" -}}
{{ include "waypost.labels" . }}
app.kubernetes.io/component: agent
{{- end }}

{{/* The metadata of an object. The keys "labels" and "annotations" are optional. */}}
{{- define "waypost.metadata" -}}
{{- $values := .root.Values -}}
name: {{ quote .name }}
labels: {{ merge (include "waypost.labels" .root | fromYaml) (.labels | default dict) ($values.commonLabels | default dict) | toJson }}
{{- with merge (dict) (.annotations | default dict) ($values.commonAnnotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* A string or an integer as text. Helm would print a large integer as 1e+06. */}}
{{- define "waypost.text" -}}
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ int64 . }}{{ end }}
{{- end }}

{{- define "waypost.host" -}}
{{ include "waypost.fullname" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The names under which pods reach the Service "name", separated by commas. */}}
{{- define "waypost.serviceNames" -}}
{{- $full := printf "%s.%s" .name .root.Release.Namespace -}}
{{ .name }},{{ $full }},{{ $full }}.svc,{{ $full }}.svc.{{ .root.Values.clusterDomain }}
{{- end }}

{{- define "waypost.memberDomain" -}}
{{ include "waypost.fullname" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The first three nodes, which exist at every cluster size. */}}
{{- define "waypost.seeds" -}}
{{- range $i := until (int (min 3 .Values.replicas)) -}}
{{ if $i }},{{ end }}{{ include "waypost.fullname" $ }}-{{ $i }}.{{ include "waypost.memberDomain" $ }}:8300
{{- end -}}
{{- end }}

{{- define "waypost.etcdOptions" -}}
- --etcd={{ join "," .Values.etcd.endpoints }}
- --etcd-prefix={{ .Values.etcd.prefix }}
{{- if .Values.etcd.tlsSecret }}
- --etcd-ca=/etc/etcd/ca.crt
- --etcd-cert=/etc/etcd/tls.crt
- --etcd-key=/etc/etcd/tls.key
{{- end }}
{{- end }}

{{- define "waypost.secretVolume" -}}
- name: secret
  secret: {secretName: {{ .Values.existingSecret | default (include "waypost.fullname" .) | quote }}, defaultMode: 288}
{{- end }}

{{/* The pod of a Job that runs jobs.py with "args", as the service account "account". */}}
{{- define "waypost.adminJob" -}}
serviceAccountName: {{ .account }}
restartPolicy: Never
containers:
  - name: {{ .component }}
    command: [python, -c, {{ .root.Files.Get "jobs.py" | toJson }}, {{ .component }}]
    args: {{ toJson .args }}
    env:
      - {name: WAYPOST, value: {{ include "waypost.seeds" .root | quote }} }
    volumeMounts:
      - {name: secret, mountPath: /etc/waypost, readOnly: true}
volumes: {{- include "waypost.secretVolume" .root | nindent 2 }}
{{- end }}

{{/* The trust rule of the sync for a namespace. A rule's name has at most 32 characters. */}}
{{- define "waypost.syncRule" -}}
helm-sync-{{ if gt (len .) 22 }}{{ trunc 13 . }}-{{ sha256sum . | trunc 8 }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* The files "token" and "server", with which a pod logs in under the trust rule "rule". */}}
{{- define "waypost.loginVolume" -}}
- name: login
  projected:
    defaultMode: 288
    sources:
      # The kubelet renews the token when a fifth of this time is left, so logins outlast an outage
      # of the API server by four hours or more. No other rule has this audience.
      - serviceAccountToken: {path: token, audience: {{ include "waypost.host" .root }}, expirationSeconds: 86400}
      - configMap:
          name: {{ include "waypost.fullname" .root }}-logins
          items: [{key: {{ .rule }}, path: server}]
{{- end }}

{{/*
A pod template with the user's settings. The arguments are:

  root       the chart's context
  component  the value of the label app.kubernetes.io/component
  labels     further labels that select the pods (optional)
  settings   the workload's section of the values
  spec       the name of the template for the workload's own part of the pod's spec, which receives
             these arguments too
*/}}
{{- define "waypost.podTemplate" -}}
{{- $values := .root.Values }}
{{- $inherited := pick $values "podAnnotations" "podLabels" "podSecurityContext" "securityContext" "priorityClassName" "tolerations" "dnsConfig" "nodeSelector" }}
{{- if eq .component "agent" }}
{{- $inherited = omit $inherited "nodeSelector" }}
{{- end }}
{{- $settings := mergeOverwrite (deepCopy $inherited) (deepCopy .settings) }}
{{- $selector := merge (include "waypost.labels" .root | fromYaml) (dict "app.kubernetes.io/component" .component) (.labels | default dict) }}
{{- $spec := include .spec . | fromYaml }}
{{- with $spec.Error }}{{ fail . }}{{ end }}

{{- $container := first $spec.containers }}
{{- $image := required "The image is not set. Set image.repository." $values.image.repository }}
{{- $image = printf "%s:%s" $image (include "waypost.text" ($values.image.tag | default .root.Chart.AppVersion)) }}
{{- with $values.image.digest }}{{ $image = printf "%s@%s" $image . }}{{ end }}
{{- range $key, $value := dict "image" $image "imagePullPolicy" $values.image.pullPolicy "resources" $settings.resources "securityContext" $settings.securityContext }}
{{- if $value }}{{ $_ := set $container $key $value }}{{ end }}
{{- end }}
{{- $arguments := list }}
{{- range $settings.extraArgs }}{{ $arguments = append $arguments (include "waypost.text" .) }}{{ end }}
{{- range $key, $extra := dict "args" $arguments "env" $settings.extraEnv "envFrom" $settings.extraEnvFrom "volumeMounts" $settings.extraVolumeMounts }}
{{- if $extra }}{{ $_ := set $container $key (concat (get $container $key | default list) $extra) }}{{ end }}
{{- end }}

{{- range $key, $extra := dict "volumes" $settings.extraVolumes "initContainers" $settings.initContainers "containers" $settings.extraContainers }}
{{- if $extra }}{{ $_ := set $spec $key (concat (get $spec $key | default list) $extra) }}{{ end }}
{{- end }}
{{- $spread := list }}
{{- range $settings.topologySpreadConstraints }}
{{- $spread = append $spread (ternary . (merge (dict "labelSelector" (dict "matchLabels" $selector)) .) (hasKey . "labelSelector")) }}
{{- end }}
{{- $affinity := $settings.affinity | default dict }}
{{- if and (eq .component "node") $values.antiAffinity }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
{{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $key (append (dig "podAntiAffinity" $key list $affinity) $term))) }}
{{- end }}
{{- $fields := dict "affinity" $affinity "topologySpreadConstraints" $spread "imagePullSecrets" $values.image.pullSecrets "securityContext" $settings.podSecurityContext }}
{{- range $key, $value := merge $fields (pick $settings "priorityClassName" "tolerations" "nodeSelector" "dnsConfig" "terminationGracePeriodSeconds") }}
{{- if $value }}{{ $_ := set $spec $key $value }}{{ end }}
{{- end -}}

metadata:
  labels: {{ merge (dict) $selector ($settings.podLabels | default dict) ($values.commonLabels | default dict) | toJson }}
  {{- with $settings.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  # A Service named waypost would otherwise set variables such as WAYPOST_PORT.
  enableServiceLinks: false
  {{- toYaml $spec | nindent 2 }}
{{- end }}

{{/* The TLS port of each enabled API that does not only use the HTTPS port. */}}
{{- define "waypost.apiPorts" -}}
{{- range $api, $port := dict "nacos" 9501 "xds" 8503 }}
{{- if has $api $.Values.apis }}
{{ $api }}: {{ $port }}
{{- end }}
{{- end }}
{{- end }}
