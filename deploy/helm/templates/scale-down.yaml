{{- if not .Values.etcd.endpoints }}
# Removes surplus members while their pods still run, so that the cluster keeps its quorum.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-down
  labels: {{- include "waypost.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template:
    spec:
      {{- include "waypost.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      nodeSelector: {{ toJson .Values.nodeSelector }}
      restartPolicy: Never
      containers:
        - name: scale-down
          {{- include "waypost.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              status=`waypost cluster status --json --secret-file /etc/waypost/secret`
              for ordinal in {{ untilStep (int .Values.replicas) 9 1 | join " " }}; do
                name={{ .Release.Name }}-$ordinal
                case "$status" in
                  *\"name\":\"$name\"*) waypost cluster remove "$name" --secret-file /etc/waypost/secret ;;
                esac
              done
          env:
            - {name: WAYPOST, value: {{ include "waypost.seeds" . | quote }} }
          resources: {requests: {cpu: 50m, memory: 96Mi}}
          volumeMounts:
            - {name: secret, mountPath: /etc/waypost, readOnly: true}
      volumes:
        {{- include "waypost.secretVolume" . | nindent 8 }}
{{- end }}
