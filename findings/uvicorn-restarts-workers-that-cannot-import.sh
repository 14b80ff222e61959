#!/usr/bin/env bash
# uvicorn 0.58.0 exits if the application raises an exception during its import, but not with
# --workers 2. It then keeps restarting the workers, so systemd or Kubernetes sees no crash.
#
# Observed: one worker exits with 1. With two, the parent still runs after six workers have died.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check uvicorn==0.58.0
cd "$folder"
echo 'raise RuntimeError("A setting is missing.")' >app.py
bin/python - <<'PYTHON'
import itertools
import subprocess

command = ["bin/uvicorn", "app:app", "--port", "0"]
single = subprocess.run(command, capture_output=True).returncode
with subprocess.Popen([*command, "--workers", "2"], stderr=subprocess.PIPE, text=True) as server:
    deaths = len(list(itertools.islice((line for line in server.stderr if "died" in line), 6)))
    is_running = server.poll() is None
    server.terminate()
    server.stderr.read()
print(f"{single=} {deaths=} {is_running=}")
assert (single, deaths, is_running) == (1, 6, True)
PYTHON
