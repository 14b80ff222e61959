# A secured cluster of three nodes on one machine. See docs/integrations/containers.md.
#   docker compose -f deploy/compose.cluster.yaml up --wait
#   docker compose -f deploy/compose.cluster.yaml exec a waypost allow orders --calls prices
name: waypost-cluster

x-container: &container
  image: ${WAYPOST_IMAGE:-waypost}
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-node: &node
  <<: *container
  restart: unless-stopped
  depends_on: {secret: {condition: service_completed_successfully}}

x-environment: &environment
  WAYPOST_SERVE_CLUSTER: a=a:8300,b=b:8300,c=c:8300
  WAYPOST_SERVE_SECRET_FILE: /etc/waypost/secret

services:
  # Generates the cluster secret on the first start, and exits.
  secret:
    <<: *container
    entrypoint: [sh, -c]
    command: ["test -e secret || waypost cluster secret --output secret"]
    working_dir: /var/lib/waypost
    healthcheck: {disable: true}
    volumes: ["secret:/var/lib/waypost"]
  a:
    <<: *node
    environment: {<<: *environment, WAYPOST_SERVE_NAME: a}
    volumes: ["data-a:/var/lib/waypost", "secret:/etc/waypost:ro"]
  b:
    <<: *node
    environment: {<<: *environment, WAYPOST_SERVE_NAME: b}
    volumes: ["data-b:/var/lib/waypost", "secret:/etc/waypost:ro"]
  c:
    <<: *node
    environment: {<<: *environment, WAYPOST_SERVE_NAME: c}
    volumes: ["data-c:/var/lib/waypost", "secret:/etc/waypost:ro"]

volumes:
  secret:
  data-a:
  data-b:
  data-c:
