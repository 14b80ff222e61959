#!/usr/bin/env bash
# Daphne 4.2.3 has no graceful shutdown. It cancels running requests as soon as it receives SIGTERM,
# whatever the value of --application-close-timeout. A drain before SIGTERM is therefore not enough.
#
# Observed with a request that takes 2 s: uvicorn responds with 200, but Daphne does not.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check daphne==4.2.3 uvicorn==0.58.0
cd "$folder"
cat >slow.py <<'PYTHON'
import asyncio
import os
import signal


async def app(scope, receive, send):
    assert scope["type"] == "http"
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(2)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body"})
PYTHON
bin/python - <<'PYTHON'
import http.client
import socket
import subprocess

seen = {}
for server, options in {"uvicorn": [], "daphne": ["--application-close-timeout", "60"]}.items():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        command = [f"bin/{server}", "slow:app", "--fd", str(fd), *options]
        with subprocess.Popen(command, pass_fds=[fd], stderr=subprocess.DEVNULL):
            connection = http.client.HTTPConnection(*listener.getsockname())
            connection.request("GET", "/")
            try:
                seen[server] = connection.getresponse().status
            except OSError as error:
                seen[server] = error
print(seen)
assert seen["uvicorn"] == 200 != seen["daphne"]
PYTHON
