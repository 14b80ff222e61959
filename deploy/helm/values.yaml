image:
  # Required. Build the image from deploy/Containerfile, and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # Optional, such as "sha256:...".
  digest: ""
  pullPolicy: ""
  # Such as [{name: my-secret}].
  pullSecrets: []

# The objects are named after the release, unless you set one of these. Do not change them after the
# installation, because nodes with new names get new volumes and start an empty registry.
# This replaces the label app.kubernetes.io/name. The objects are named RELEASE-NAME, unless the
# release's name contains NAME.
nameOverride: ""
# This replaces the release's name in the names of all objects.
fullnameOverride: ""

# Labels for all objects and pods, and annotations for all objects.
commonLabels: {}
commonAnnotations: {}

# The nodes' certificate covers the names of their Service in this DNS domain.
clusterDomain: cluster.local
# More names for the certificate, such as that of a load balancer.
publicNames: []
# The APIs of other registries to serve, such as [consul, eureka]. Agents add consul by themselves.
# A change of the APIs restarts the nodes, one at a time.
apis: []

# The number of nodes, from 3 to 9. With etcd, any number works. Change it with "helm upgrade",
# because "kubectl scale" does not remove members from the cluster.
replicas: 3

# The name of a Secret with the output of "waypost cluster secret" in the key "secret". By default,
# "helm install" generates one. "helm template" and Argo CD require this setting.
existingSecret: ""

# Start the pods without their nodes, so that you can restore a backup or recover from quorum loss.
maintenance: false

# The following settings apply to all pods. The sections "agents", "sync" and "jobs" accept the same
# keys, where a map is merged with the map here, and any other value replaces the value here.
podAnnotations: {}
podLabels: {}
# The two defaults meet the Pod Security level "restricted". Set a field to null to remove it.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
priorityClassName: ""
tolerations: []
dnsConfig: {}
# Agents run on every machine, so they use only agents.nodeSelector.
nodeSelector: {}

# The following settings apply only to the nodes. The sections "agents", "sync" and "jobs" accept the
# same keys for their own pods, except that Jobs have no extraArgs or terminationGracePeriodSeconds.
resources:
  requests: {cpu: 500m, memory: 512Mi}
# More options for the command, such as ["--check-allow", "10.0.0.0/8"].
extraArgs: []
terminationGracePeriodSeconds: 30
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
initContainers: []
extraContainers: []
affinity: {}
# A constraint without a labelSelector selects the pods of its own workload.
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}

# Require a different machine for each node. Disable this only in a test cluster.
antiAffinity: true

service:
  # For clients outside Kubernetes, also set publicNames and networkPolicy.clients.
  type: ClusterIP
  annotations: {}
  # The networks that may reach a LoadBalancer, such as [10.0.0.0/8].
  loadBalancerSourceRanges: []

# The service account of the nodes. Agents, syncs and Jobs always get their own accounts, because
# those decide their permissions.
serviceAccount:
  create: true
  # The default is the name of the nodes, or "default" if create is false.
  name: ""
  annotations: {}

networkPolicy:
  # Close all ports of the chart's pods, except to each other and to the following peers.
  enabled: true
  # The peers that may reach the nodes. The default is all pods. Clients outside Kubernetes and pods
  # with hostNetwork need an entry such as {ipBlock: {cidr: 10.0.0.0/16}}.
  clients:
    - namespaceSelector: {}
  # The peers that may reach the agents.
  agentClients:
    - namespaceSelector: {}
  # More ingress rules for all pods, such as [{ports: [{port: 8503}]}].
  extraIngress: []

storage:
  size: 10Gi
  className: ""

etcd:
  # Store all data in the etcd cluster at these https:// URLs. The nodes then have no volumes.
  endpoints: []
  prefix: /waypost
  # The name of a Secret with the keys ca.crt, tls.crt and tls.key.
  tlsSecret: ""

sync:
  # Copy the Services of these namespaces into the registry, as NAMESPACE/NAME. Each gets one pod.
  namespaces: []
  resources:
    requests: {cpu: 50m, memory: 96Mi}

agents:
  # Run an agent on every machine. This needs Kubernetes 1.30 or later.
  enabled: false
  # The networks from which agents accept tokens, without TLS. Set this to your pod network.
  tokensFrom: [10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]
  resources:
    requests: {cpu: 50m, memory: 96Mi}

# The Jobs that set the trust rules of agents and syncs, remove members and initialize etcd.
jobs:
  resources:
    requests: {cpu: 50m, memory: 96Mi}

serviceMonitor:
  enabled: false
  # The name of a Secret with a token (wpt_...) from "waypost allow prometheus --resolve '*/*'" in
  # the key "token", and the output of "waypost ca" in the key "ca.crt".
  secret: ""
  labels: {}
