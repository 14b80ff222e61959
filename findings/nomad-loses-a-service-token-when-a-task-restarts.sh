#!/usr/bin/env bash
# After "nomad alloc restart", Nomad registers a group's service with its own token instead of the job's.
#
# Version: Nomad 1.11.3.
#
# The group's hook removes its services and adds them again at once, which stores their tokens. The
# sync that sends the removal then deletes the tokens of all removed services, including the new ones
# (gcDeregisteredServiceTokens in command/agent/consul/service_client.go). Unless Nomad's own token
# may register the service, the service stays missing.
#
# Observed with a stand-in for Consul:
#   registered with ['job', 'own']
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
micromamba create -qy -p ./env -c conda-forge nomad=1.11.3
PATH=$PWD/env/bin:$PATH

cat > nomad.hcl <<'HCL'
disable_update_check = true
client {
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
consul {
  token = "own"
  service_identity { aud = ["consul.io"] }
}
HCL
cat > web.hcl <<'HCL'
job "web" {
  group "all" {
    service { name = "web" }
    task "sleep" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["300"]
      }
    }
  }
}
HCL
cat > run.py <<'PYTHON'
import json
import queue
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

services, tokens = {}, queue.Queue()


class Consul(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0].removeprefix("/v1/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if path == "agent/service/register" and (new := json.loads(body))["Name"] == "web":
            services[new["ID"]] = {**new, "Service": "web", "Weights": {"Passing": 1, "Warning": 1}}
            tokens.put(self.headers["X-Consul-Token"])
        elif path.startswith("agent/service/deregister/"):
            services.pop(path.rpartition("/")[2], None)
        config = {"Version": "1.16.4", "Server": False, "Datacenter": "dc1", "NodeName": "m", "Revision": ""}
        responses = {
            "agent/self": {"Config": config, "DebugConfig": {"ConnectEnabled": False}},
            "agent/services": services,
            "acl/login": {"SecretID": "job"},
        }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(responses.get(path, {})).encode())

    do_PUT = do_POST = do_GET

    def log_message(self, *_):
        pass


def nomad(command):
    """Repeat a command until it succeeds."""
    while (done := subprocess.run(["nomad", *command.split()], capture_output=True, text=True)).returncode:
        time.sleep(1)
    return done.stdout


threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 8500), Consul).serve_forever, daemon=True).start()
subprocess.Popen(["nomad", "agent", "-dev", "-config", "nomad.hcl"], stdout=subprocess.DEVNULL)
nomad("job run -detach web.hcl")
used = [tokens.get()]
allocation = json.loads(nomad("job allocs -json web"))[0]["ID"]
while used[-1] == "job":  # The loss is a race, which Nomad loses almost every time.
    nomad(f"alloc restart {allocation}")
    used.append(tokens.get())
print("registered with", list(dict.fromkeys(used)))
assert used[-1] == "own"
PYTHON
# All processes end with the namespaces. Without cgroups, Nomad leaves nothing behind.
TMPDIR=$directory timeout 180 unshare --net --pid --fork --mount-proc --kill-child \
    sh -c 'ip link set lo up; umount --recursive --lazy /sys/fs/cgroup; exec python3 run.py'
