"""The commands and programs of the xDS reference work as written, on a secured cluster."""

import contextlib
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import httpx2
import pytest

from tests.support.clients.xds.programs import GRPC_GO, GRPC_JS, HERE, SMALL_JAVA
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.downloads import go_program, java_class_path, node_command
from tests.support.namespaces import private_loopback
from tests.support.paths import ROOT
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

PAGE = (ROOT / "docs/compat/xds.md").read_text()
BLOCKS = dict(re.findall(r'^```\w+ title="(.*?)"\n(.*?)^```', PAGE, re.MULTILINE | re.DOTALL))
SERVING = b"\x08\x01"


def build(file: Path) -> list[str]:
    """Return the command that runs an example."""
    file.write_text(BLOCKS[file.name])
    if file.suffix == ".go":
        return [go_program(file, GRPC_GO)]
    if file.suffix == ".java":
        return [*SMALL_JAVA, "-cp", java_class_path(HERE / "pom.xml", file), "Web"]
    health = re.findall(r"`(grpc-health-check@.*?)`", PAGE)
    return node_command(file.parent / "node", file, *GRPC_JS, *health)


def start_orders(cluster: SecuredCluster) -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    check = {"Check": grpc.unary_unary_rpc_method_handler(lambda _request, _context: SERVING)}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("grpc.health.v1.Health", check)]
    )
    cluster.register("orders", "a", server.add_insecure_port("127.0.0.1:0"))
    server.start()
    cluster.callback(lambda: server.stop(0).wait())


def response_of_web() -> bytes:
    with contextlib.suppress(httpx2.HTTPError):
        return httpx2.get("http://127.0.0.1:8080", verify=False).raise_for_status().content
    return b""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("file", ["web.go", "Web.java", "web.js"])
@pytest.mark.needs("agent")
def test_service_registers_and_calls_another(file: str, tmp_path: Path) -> None:
    command = " ".join(f"'{word}'" for word in build(tmp_path / file))
    with private_loopback(), SecuredCluster(tmp_path) as cluster:  # The page uses fixed ports.

        def shell(script: str, **more: str) -> Process:
            path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
            *first, last = script.splitlines()
            lines = "\n".join([*first, f"exec {last}"])
            env = cluster.cli.env | {"PATH": path, **more}
            return cluster.enter_context(Process(["sh", "-ec", lines], cwd=tmp_path, env=env))

        def is_registered() -> bool:
            return '"port":8080' in cluster.cli.run("resolve", "web", server=cluster.admin).out

        start_orders(cluster)
        assert shell(BLOCKS["As an admin"], WAYPOST=cluster.admin).wait().code == 0
        agent = shell(BLOCKS["On the machine"])
        agent.read_json()
        web = shell(BLOCKS["Run the service"].replace("./web", command))

        web.expect(is_registered, "web is registered")
        poll_until(lambda: response_of_web() == b"SERVING", lambda: web.err + agent.err)

        web.send_signal(signal.SIGTERM)
        web.wait()
        assert not is_registered()
