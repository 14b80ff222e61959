"""Run real Eureka clients as processes that register and report the instances they discover."""

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.support.clients.program import Program
from tests.support.downloads import java_class_path, node_command
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until

HERE = Path(__file__).parent
JS = ("eureka-js-client@4.5.0",)
OPENED = ("java.lang", "java.lang.reflect", "java.text", "java.util")
"""The Java packages that the client's XStream serializer inspects by reflection."""


class Client(Program):
    """A Eureka client that executes commands from its standard input."""

    def __init__(self, directory: Path, command: Sequence[str]) -> None:
        super().__init__(directory, command, is_interactive=True)

    def see(self, app: str) -> dict[str, str]:
        """Return the status of each instance that the client has cached for an application."""
        found: dict[str, str] = self.command(f"see {app}")
        return found

    def leave(self) -> None:
        """Shut the client down gracefully."""
        self.process.write_line("leave")
        assert self.process.wait().code == 0, self.log()


def servers(cluster: ClusterProcesses, first: str = "a", root: str = "/eureka") -> str:
    """Return the URLs of all nodes, starting with ``first``."""
    nodes = sorted(cluster.nodes.values(), key=lambda node: node.name != first)
    return ",".join(f"http://{node.http}{root}" for node in nodes)


def python_client(directory: Path, *arguments: str) -> Client:
    """Return a client that uses ``py-eureka-client``."""
    return Client(directory, [sys.executable, str(HERE / "py_client.py"), *arguments])


def js_client(directory: Path, *arguments: str) -> Client:
    """Return a client that uses ``eureka-js-client``."""
    return Client(directory, [*node_command(directory, HERE / "js_client.js", *JS), *arguments])


def java_client(directory: Path, *arguments: str, options: Sequence[str] = ()) -> Client:
    """Return a client that uses Netflix's library, as Spring Cloud does, with JVM ``options``."""
    class_path = java_class_path(HERE / "pom.xml", HERE / "JavaClient.java")
    opened = [word for each in OPENED for word in ("--add-opens", f"java.base/{each}=ALL-UNNAMED")]
    small = ["-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    return Client(
        directory,
        ["java", *small, *opened, *options, "-cp", class_path, "JavaClient", *arguments],
    )


Start = Callable[..., Client]
CLIENTS: dict[str, Start] = {"py": python_client, "js": js_client, "java": java_client}


def expect_instances(client: Client, app: str, expected: dict[str, str]) -> None:
    """Wait until the client's cache has exactly these instances and statuses."""
    poll_until(
        lambda: client.see(app) == expected,
        lambda: f"{expected}, not {client.see(app)}\n{client.log()}",
    )
