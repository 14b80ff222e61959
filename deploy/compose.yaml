# A single secured node. See docs/integrations/containers.md.
#   docker compose -f deploy/compose.yaml up --wait
#   docker compose -f deploy/compose.yaml exec waypost waypost allow orders --calls prices
name: waypost
services:
  waypost:
    image: ${WAYPOST_IMAGE:-waypost}
    build: {context: .., dockerfile: deploy/Containerfile}
    # The host name is the node's name and its advertised address, so it must not change.
    hostname: waypost
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    ports: ["127.0.0.1:8300:8300", "127.0.0.1:8501:8501"]
    volumes: ["data:/var/lib/waypost"]
volumes:
  data:
