"""A container that gets the address of a removed provider receives none of its calls.

The containers run this machine's Python from read-only mounts, on a network without a route out.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import waypost
from tests.support.waiting import poll_until

HOST = os.environ.get("TEST_DOCKER_HOST", "")
pytestmark = [
    pytest.mark.outside_gate("It needs a container engine."),
    pytest.mark.skipif(not HOST, reason="$TEST_DOCKER_HOST is not set"),
]

SERVER = """
import http.server, socket, socketserver, sys, waypost
server = socketserver.ThreadingTCPServer(("", 8080), http.server.BaseHTTPRequestHandler)
host = socket.gethostbyname(socket.gethostname())
if sys.argv[1:]:
    (registry := waypost.ServiceRegistry()).register("orders", f"http://{host}:8080")
print(host)
server.serve_forever()
"""
CONSUMER = """
import signal, waypost
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with waypost.ServiceConsumer() as consumer:
    while True:
        try:
            url = consumer.get_service_url("orders")
            print("result:", url and consumer.call_service(url, "POST").status_code)
        except Exception as error:
            print("result:", repr(error))
        signal.sigwait([signal.SIGUSR1])
"""


def docker(*args: str, stdin: str = "") -> str:
    command = ["docker", "--host", HOST, *args]
    return subprocess.check_output(command, input=stdin, stderr=subprocess.STDOUT, text=True)


@pytest.fixture
def start() -> Iterator[Callable[..., str]]:
    """Yield a function that runs Python in a container, and waits for its first output."""
    prefix, source = f"waypost-test-{os.getpid()}", str(Path(waypost.__file__).parents[1])
    paths = {"/usr", "/lib", "/lib64", sys.prefix, sys.base_prefix, source}
    options = [f"-v{path}:{path}:ro" for path in paths if Path(path).exists()]
    options += [f"-ePYTHONPATH={source}", f"-eWAYPOST={prefix}-node", f"--network={prefix}"]

    def start(role: str, *args: str) -> str:
        name = f"{prefix}-{role}"
        stack.callback(docker, "rm", "-f", name)
        docker("run", "-d", f"--name={name}", *options, prefix, sys.executable, "-u", *args)
        poll_until(lambda: docker("logs", name), f"the {role} has started")
        return name

    with ExitStack() as stack:
        docker("import", "-", prefix, stdin="\0" * 1024)  # An empty tar archive.
        stack.callback(docker, "rmi", prefix)
        docker("network", "create", "--internal", prefix)
        stack.callback(docker, "network", "rm", prefix)
        yield start


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_new_owner_of_an_address_gets_no_calls(start: Callable[..., str], is_cut_off: bool) -> None:
    start("node", "-m", "waypost", "serve", "--host", "0.0.0.0", "--insecure", "--in-memory")
    provider = start("provider", "-c", SERVER, "register")
    consumer = start("consumer", "-c", CONSUMER)
    assert "POST" in (log := docker("logs", provider)), docker("logs", consumer)

    if is_cut_off:  # Otherwise, the port may refuse the node before the address disappears.
        docker("network", "disconnect", provider.removesuffix("-provider"), provider)
    docker("rm", "-f", provider)
    poll_until(lambda: "was dropped" in docker("logs", consumer), "the connection test has failed")
    stranger = start("stranger", "-c", SERVER)
    assert docker("logs", stranger).strip() in log.splitlines(), "the address must be reused"

    docker("kill", "--signal=USR1", consumer)
    poll_until(lambda: docker("logs", consumer).count("result:") == 2, "the second call")
    assert "POST" not in docker("logs", stranger)
    if is_cut_off:
        assert "is healthy" in docker("logs", consumer), "the registry must have kept the instance"
