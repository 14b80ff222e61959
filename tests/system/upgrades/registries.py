"""Run the nodes and commands of any build against one secured registry."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

import httpx2

from tests.support import releases
from tests.support.ports import free_ports
from tests.support.processes import WAYPOST, Cli, NodeProcess, Result
from tests.support.waiting import TIMEOUT_S, poll_until

NEW: Final = "this build"
"""Stands for this build wherever the commit of a release is expected."""

_FILE: Final = """
source = "{source}"
[services.{part}]
min_instances = 1
calls = {{ policy = "round_robin", attempt_timeout = "2s" }}
[services.{part}-default-plan]
rollout = {{ automatic = true }}
[services.{part}-own-plan]
rollout = {{ automatic = true, hold = "7s", steps = [10, 60] }}
[workers.{part}-mail]
command = "true"
[jobs.{part}-migrate]
command = "true"
[identities.{part}-gateway]
resolve = ["{part}"]
"""
_MOMENTARY: Final = {
    "age_ms",
    "now_ms",
    "last_seen_ms",
    "heard_ms",
    "revision",
    "source",
    "suspect",
}
"""The fields of a response that depend on the node, or that a restart or a restore changes."""


class Registry(contextlib.ExitStack):
    """The nodes of one registry. Leaving its ``with`` block kills them."""

    def __init__(self, directory: Path, names: str = "a", *options: str) -> None:
        super().__init__()
        self.directory = directory
        self.cli = Cli(directory)
        self.secret = str(directory / "secret")
        self.cli.run("cluster", "secret", "--output", self.secret)
        self.nodes: dict[str, NodeProcess] = {}

        ports = zip(names, free_ports(len(names)), strict=True)
        addresses = {name: f"127.0.0.1:{port}" for name, port in ports}
        if len(names) > 1 and "--etcd" not in options:
            members = ",".join(f"{name}={address}" for name, address in addresses.items())
            options = (*options, "--cluster", members)
        for name, address in addresses.items():
            self.add(name, *options, address=address)

    def add(self, name: str, *options: str, address: str = "") -> NodeProcess:
        """Describe a node without starting it."""
        data = None if "--etcd" in options else self.directory / name
        node = NodeProcess(
            "--secret-file", self.secret, *options, name=name, directory=data, address=address
        )
        self.callback(node.kill)
        self.nodes[name] = node
        return node

    def init_etcd(self, build: str, endpoint: str) -> None:
        result = self.cli.spawn("cluster", "init", "--etcd", endpoint, command=_command_of(build))
        assert result.code == 0, result

    def begin(self, name: str, build: str) -> NodeProcess:
        """Stop a node if it runs, and start it with a build, without waiting."""
        node = self.nodes[name]
        if node.is_running:
            assert node.stop().code == 0
        node.environment = {} if build == NEW else releases.environment(build)
        node.begin()
        return node

    def start(self, **builds: str) -> Self:
        """Start or restart nodes together, and wait until each serves with its build."""
        for name, build in builds.items():
            self.begin(name, build)
        for name in builds:
            self.nodes[name].wait_ready()

        for name, build in builds.items():
            if build != NEW:
                assert self.status(name)["version"].endswith(f"+g{releases.short(build)}")
        return self

    def run(self, build: str, line: str, *, node: str = "a", token: str = "") -> Result:
        """Run a command as an admin, or with the token in a file."""
        server = self._connection_string(token, node) if token else self._admin(node)
        command = _command_of(build)
        return self.cli.spawn(*line.split(), server=server, command=command, cwd=self.directory)

    def succeed(self, build: str, line: str, *, node: str = "a", token: str = "") -> Result:
        result = self.run(build, line, node=node, token=token)
        assert result.code == 0, (line, result)
        return result

    def request(self, path: str, method: str = "GET", body: object = None, node: str = "a") -> Any:
        """Send a request to the HTTP API as an admin, and return the JSON of its response."""
        token = self._admin(node).partition("@")[0]
        response = httpx2.request(
            method,
            f"http://{self.nodes[node].http}/api/v1/{path}",
            json=body,
            headers={"Authorization": f"Bearer {token}"},
            timeout=TIMEOUT_S,
            verify=False,
        )
        assert response.is_success, (path, response.text)
        return response.json()

    def status(self, node: str = "a") -> Any:
        return self.request("status", node=node)

    def wait_for_contact(self) -> None:
        """Wait until every node accepts writes, and knows the builds of all others."""

        def is_complete() -> bool:
            statuses = [self.status(name) for name in self.nodes]
            return all(s["writable"] and len(s["builds"]) == len(statuses) for s in statuses)

        poll_until(is_complete, "the nodes are in contact")

    def _admin(self, node: str) -> str:
        """Return an admin's connection string for one node. The first call creates the admin."""
        address = self.nodes[node].address
        file = self.directory / "admin.token"
        if not file.exists():
            access = "--server", address, "--secret-file", self.secret
            result = self.cli.run("allow", "admin", "--admin", "--output", str(file), *access)
            assert result.code == 0, result
        return self._connection_string(file.name, node)

    def _connection_string(self, file: str, node: str) -> str:
        """Return the token in a file, with the address of only one node."""
        text = (self.directory / file).read_text().strip().removeprefix("WAYPOST=")
        token, _, rest = text.partition("@")
        _, mark, options = rest.partition("?")
        return f"{token}@{self.nodes[node].address}{mark}{options}"

    def fill(self, build: str, part: str, *, source: str = "") -> None:
        """Store data of every kind with the commands of a build. All names begin with ``part``."""
        for number, version in enumerate("112"):
            instance = {"host": "127.1.0.1", "port": 7100 + number, "ttl": 0, "version": version}
            instance |= {"tags": ["blue"], "meta": {"team": "é"}, "zone": "z"}
            for service in (part, f"{part}-canary"):
                self.request(f"services/{service}/instances/i-{number}", "PUT", instance)
        check = f"services/{part}/instances/i-2/checks/beat"
        self.request(check, "PUT", {"kind": "ttl", "ttl": 3600})
        self.request(f"{check}/report", "POST", {"status": "passing"})

        file = _FILE.format(part=part, source=source or part)
        (self.directory / f"{part}.toml").write_text(file)
        for line in (
            f"apply {part}.toml",
            f"allow {part}-web --calls {part} --output {part}.token",
            f"split {part} 1=90 2=10",
            f"override {part} i-0 --weight 3",
            f"rollout {part}-canary --to 2 --no-wait",
            f"rollout abort {part}-canary",
            f"run --file {part}.toml {part}-migrate",
        ):
            self.succeed(build, line)

    def contents(self, *parts: str, node: str = "a") -> dict[str, Any]:
        """Return what ``fill`` has stored, and check that its tokens are still valid."""
        pages = ["splits", "overrides", "rollouts"]
        for part in parts:
            pages += [f"services/{part}?health=any", f"services/{part}/instances/i-2/checks"]
        contents = {page: self.request(page, node=node) for page in pages}

        access = "--server", self.nodes[node].address, "--secret-file", self.secret
        contents["export"] = self.cli.run("export", *access).out
        contents["identities"] = self.cli.run("list", "identities", *access).json
        for part in parts:
            assert f"{part}-migrate" in contents["export"]
            token = self._connection_string(f"{part}.token", node)
            assert f"{part}-web" in self.cli.run("whoami", server=token).json.values()
        return contents


def _command_of(build: str) -> Sequence[str]:
    return WAYPOST if build == NEW else releases.command(build)


def losses(before: Any, after: Any, path: str = "") -> list[str]:
    """List the values that a later response lacks or has changed. It may have more fields."""
    if isinstance(before, dict) and isinstance(after, dict):
        pairs = [(key, before[key], after.get(key)) for key in before.keys() - _MOMENTARY]
    elif isinstance(before, list) and isinstance(after, list):
        if len(before) != len(after):
            return [f"{path} has {len(after)} items instead of {len(before)}"]
        pairs = list(zip(range(len(before)), before, after, strict=True))
    else:
        return [] if before == after else [f"{path} was {before!r}, and is {after!r}"]

    found = []
    for key, old_value, new_value in pairs:
        found += losses(old_value, new_value, f"{path}/{key}")
    return found
