"""Run servers and their callers under ``waypost run``, on a secured cluster."""

import subprocess
from contextlib import ExitStack
from pathlib import Path

from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.processes import Cli, Process


class Programs(ExitStack):
    """Starts programs under ``waypost run``. Leaving the block kills them."""

    def __init__(self, cluster: SecuredCluster, directory: Path) -> None:
        super().__init__()
        self.cluster, self.cli = cluster, Cli(directory)

    def serve(self, service: str, port: int, *arguments: str, **env: str) -> Process:
        login = self.cluster.allow(f"{service}-{port}", "--register", service)
        where = "--host", "127.0.0.1", "--port", str(port), "--drain", "2s"
        server = self._run(login, service, *where, *arguments, **env)
        server.expect(lambda: "Waypost registered" in server.err, "it registers", timeout_s=300)
        return server

    def call(self, url: str, *command: str, variable: str = "URL", **env: str) -> Process:
        env[variable] = url
        return self._run(self.cluster.shop, "--upstream", variable, "--", *command, **env)

    def _run(self, login: str, *arguments: str, **env: str) -> Process:
        options = {"cwd": self.cli.directory, "stdin": subprocess.PIPE, "own_group": True}
        return self.enter_context(
            self.cli.start("run", *arguments, server=login, env=env, **options)
        )
