"""Run real Consul clients as processes: two Python libraries, a Node.js library and Traefik."""

import json
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.support.clients.program import Program
from tests.support.downloads import from_conda, node_command, python_with
from tests.support.ports import free_ports
from tests.support.waiting import poll_until

HERE = Path(__file__).parent
PY_CONSUL = "py-consul==1.9.0"
PYTHON_CONSUL2 = "python-consul2==0.1.5"
PATRONI = "patroni[psycopg2-binary]==4.1.5"
NPM_CONSUL = "consul@2.0.1"
TRAEFIK = "traefik=3.7.1"


class LineProgram(Program):
    """A client program that reads and prints one JSON value per line."""

    def __init__(self, directory: Path, command: Sequence[str]) -> None:
        super().__init__(directory, command, is_interactive=True)

    def request(self, *line: Any) -> Any:
        """Send a command, and return the response."""
        return self.command(json.dumps(line))

    def expect(self, value: Any) -> None:
        """Wait until the program's last line has this value."""

        def last_line() -> list[Any]:
            return [json.loads(line) for line in self.process.out.split("\n")[-2:-1]]

        self.process.expect(lambda: last_line() == [value], f"it prints {value}")


Make = Callable[..., LineProgram]


def python_command(package: str, script: str) -> list[str]:
    """Return the command that runs a script in an environment with only that package.

    The Consul libraries use the same module name, so each needs its own environment.
    """
    return [python_with(package), str(HERE / script)]


def js_command(directory: Path, script: str) -> list[str]:
    """Return the command that runs a script with Node.js and npm's ``consul``."""
    return node_command(directory, HERE / script, NPM_CONSUL)


def python_program(package: str) -> Make:
    """Return a factory for ``py_client.py`` with that package."""

    def make(directory: Path, *arguments: str) -> LineProgram:
        return LineProgram(directory, [*python_command(package, "py_client.py"), *arguments])

    return make


def js_program(directory: Path, *arguments: str) -> LineProgram:
    """Return ``js_client.js`` with npm's ``consul``."""
    return LineProgram(directory, [*js_command(directory, "js_client.js"), *arguments])


class Traefik(Program):
    """Traefik with its provider ``consulCatalog``, or ``consul`` for keys."""

    def __init__(
        self,
        directory: Path,
        consul: str,
        *,
        watches: bool = True,
        from_keys: bool = False,
        more: Sequence[str] = (),
    ) -> None:
        program = from_conda("traefik", TRAEFIK)
        web, api = free_ports(2)
        self._api = f"http://127.0.0.1:{api}/api"
        how = ["watch=true"] if watches else ["refreshInterval=500ms"]
        options = [f"endpoint.address={consul}", "cache=false", "exposedByDefault=true", *how]
        self._provider = "consulcatalog"
        provider = [f"--providers.consulCatalog.{option}" for option in (*options, *more)]
        if from_keys:
            self._provider = "consul"
            provider = [f"--providers.consul.endpoints={consul}"]
        command = [
            str(program),
            f"--entryPoints.web.address=127.0.0.1:{web}",
            f"--entryPoints.traefik.address=127.0.0.1:{api}",
            "--api.insecure=true",
            "--log.level=DEBUG",
            "--providers.providersThrottleDuration=100ms",
            *provider,
        ]
        super().__init__(directory, command)

    def servers(self, service: str) -> set[str]:
        """Return the URLs to which Traefik forwards the requests for a service."""
        assert self.process.is_running, self.log()
        try:
            with urllib.request.urlopen(
                f"{self._api}/http/services/{service}@{self._provider}", timeout=5
            ) as response:
                found = json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
            return set()
        except OSError:
            return set()
        return {each["url"] for each in found["loadBalancer"].get("servers", [])}

    def expect(self, service: str, *servers: str) -> None:
        """Wait until Traefik forwards to exactly these servers."""
        poll_until(
            lambda: self.servers(service) == set(servers),
            lambda: f"{self.servers(service)}\n{self.log()}",
        )
