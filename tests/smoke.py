"""Check an installed ``waypost[server]``. ``make dist`` runs this script.

    python -I tests/smoke.py

It needs no test tools, so that it fails if the package does not declare a dependency.
"""

import json
import signal
import subprocess
import sys
import tempfile
import urllib.request
from importlib.metadata import version
from importlib.resources import files
from pathlib import Path

import waypost

COMMAND = Path(sys.executable).with_name("waypost")
TIMEOUT_S = 120
"""The script needs a few seconds, so only a hang reaches this limit."""


def check_package() -> None:
    assert Path(waypost.__file__).is_relative_to(sys.prefix), waypost.__file__
    for name in ("py.typed", "_compat/xds/vendor/envoy.binpb"):
        assert (files("waypost") / name).is_file(), name
    printed = subprocess.check_output([COMMAND, "--version"], text=True).strip()
    print(printed)
    assert printed.startswith(f"waypost {version('waypost')}")


def check_node(native: str, http: str) -> None:
    with waypost.ServiceRegistry(native) as registry:
        registry.register("console", f"http://{http}")
        with waypost.ServiceConsumer("console", registry) as consumer:
            url = consumer.get_service_url()
    assert url == f"http://{http}", url
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for path in ("/readyz", "/openapi.json", "/console/main.js"):
        with direct.open(url + path) as response:
            assert response.read(), path


def main(directory: str) -> None:
    check_package()
    ports = ("--port", "0", "--http-port", "0", "--dns-port", "0")
    command = [COMMAND, "serve", "--data-dir", "data", *ports]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as node:
        signal.signal(signal.SIGALRM, lambda *_: sys.exit("The smoke test timed out."))
        signal.alarm(TIMEOUT_S)
        try:
            ready = json.loads(node.stdout.readline())
            check_node(ready["native"], ready["http"])
            node.terminate()
            assert node.wait() == 0
        finally:
            node.kill()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(temporary)
