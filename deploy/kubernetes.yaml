# A three-node cluster in the namespace "waypost". Before you apply this file, set your image name
# below and create the cluster secret:
#   waypost cluster secret | kubectl -n waypost create secret generic waypost --from-file=secret=/dev/stdin
apiVersion: v1
kind: Service
metadata: {name: members, namespace: waypost}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Members must reach each other before they can become ready.
  selector: {app: waypost}
  ports: [{name: native, port: 8300}]
---
apiVersion: v1
kind: Service
metadata: {name: waypost, namespace: waypost}
spec:
  selector: {app: waypost}
  ports:
    - {name: native, port: 8300}
    - {name: https, port: 8501}
    - {name: dns, port: 8600, protocol: UDP}
    - {name: dns-tcp, port: 8600}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: waypost, namespace: waypost}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: waypost}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: waypost, namespace: waypost}
spec:
  serviceName: members
  replicas: 3
  podManagementPolicy: Parallel # A new cluster needs all members running to bootstrap.
  selector: {matchLabels: {app: waypost}}
  template:
    metadata: {labels: {app: waypost}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: waypost}}}
      containers:
        - name: waypost
          image: registry.example.com/waypost:0.1.0
          env:
            - {name: WAYPOST_SERVE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: WAYPOST_SERVE_SECRET_FILE, value: /etc/waypost/secret}
            - {name: WAYPOST_SERVE_BACKUP_DIR, value: /var/lib/waypost/backups}
            - {name: WAYPOST_SERVE_PUBLIC_NAME, value: waypost.waypost.svc}
            - name: WAYPOST_SERVE_CLUSTER
              value: >-
                waypost-0=waypost-0.members.waypost.svc:8300,
                waypost-1=waypost-1.members.waypost.svc:8300,
                waypost-2=waypost-2.members.waypost.svc:8300
          # Probe port 8300, because a new node opens no other port until the cluster has formed.
          startupProbe: {tcpSocket: {port: 8300}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {tcpSocket: {port: 8300}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: 8500}, periodSeconds: 2}
          resources: {requests: {cpu: 500m, memory: 512Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/waypost}
            - {name: secret, mountPath: /etc/waypost, readOnly: true}
      volumes:
        - {name: secret, secret: {secretName: waypost, defaultMode: 256}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
