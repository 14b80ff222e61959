"""A query needs few round trips, from its TCP handshake to its exit."""

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from tests.virtual.deployment import Deployment
from waypost._base.protocol.access.identities import Grants
from waypost._cli import exits
from waypost._cli.main import commands

ROUND_TRIP_S = 0.2
"""It dwarfs the nodes' own delays. A longer one would only cost more heartbeats."""
ROUND_TRIPS_MAX = 6

QUERIES = {
    "audit": exits.OK,
    "audit --seen": exits.OK,
    "ca": exits.OK,
    "cluster status": exits.OK,
    "describe orders": exits.OK,
    "describe order": exits.UNKNOWN,
    "diff app.toml": exits.OK,
    "doctor --bundle": exits.OK,
    "export": exits.OK,
    "history": exits.OK,
    "key get colour": exits.OK,
    "key list": exits.OK,
    "list checks orders": exits.OK,
    "list identities": exits.OK,
    "list jobs": exits.OK,
    "list matches orders": exits.OK,
    "list overrides": exits.OK,
    "list rollouts": exits.OK,
    "list services": exits.OK,
    "list splits": exits.OK,
    "list trust-rules": exits.OK,
    "list workers": exits.OK,
    "mtls orders": exits.OK,
    "ps": exits.OK,
    "ready orders --version 1": exits.OK,
    "resolve orders": exits.OK,
    "resolve orders --one": exits.OK,
    "resolve orders --zone none": exits.NONE_HEALTHY,
    "resolve order": exits.UNKNOWN,
    "rollout status orders": exits.OK,
    "rollout status users": exits.UNKNOWN,
    "snapshot save backup": exits.OK,
    "split orders": exits.OK,
    "split order": exits.OK,
    "status": exits.OK,
    "whoami": exits.OK,
}
"""The command lines, each with its exit code."""

NOT_QUERIES = {
    # They change the registry.
    "allow", "apply", "cluster invite", "cluster promote", "cluster remove", "cluster replace",
    "cluster rotate", "cluster switch", "cluster transfer", "cluster upgrade", "deregister",
    "drain", "key delete", "key put", "override", "revoke", "rollout abort", "rollout pause",
    "rollout promote", "rollout resume", "rollout start", "rotate", "secure", "trust add",
    "trust remove",
    # They keep running.
    "agent", "demo cluster", "demo console", "key watch", "lock", "proxy", "register", "report",
    "run", "serve", "sync", "ui", "up", "watch",
    # They work on files, on etcd or through SSH.
    "cluster init", "cluster recover", "cluster secret", "deploy", "exec", "logs",
    "snapshot inspect", "snapshot restore", "xds-bootstrap",
}  # fmt: skip

APPLICATION = """
[services.orders]
min_instances = 2

[workers.mail]
command = "true"
keys_read = ["colour"]
min_instances = 0

[jobs.report]
command = "true"
"""


def names_under(command: click.Command, *words: str) -> Iterator[str]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from names_under(command.get_command(context, name), *words, name)
    else:
        yield " ".join(words)


def test_every_query_is_counted() -> None:
    for name in set(names_under(commands)) - NOT_QUERIES:
        is_counted = any(f"{line} ".startswith(f"{name} ") for line in QUERIES)
        assert is_counted, f"Add '{name}' to QUERIES or to NOT_QUERIES."


async def run(line: str) -> int:
    code = await asyncio.to_thread(commands.main, shlex.split(line), standalone_mode=False)
    return code or exits.OK


async def round_trips_of(deployment: Deployment, line: str, *codes: int) -> int:
    began_s = deployment.world.elapsed_s
    assert await run(line) in codes, line
    return round((deployment.world.elapsed_s - began_s) / ROUND_TRIP_S)


@pytest.fixture
async def _distant_registry(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deployment.start_cluster()
    for service in "orders", "users", "prices":
        await deployment.deploy(service, replicas=2)

    monkeypatch.setenv("WAYPOST", await deployment.identity("admin", Grants(admin=True)))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    Path("app.toml").write_text(APPLICATION)
    for line in "apply app.toml", "key put colour red", "rollout start orders --to 2 --no-wait":
        assert await run(line) == exits.OK
    await deployment.scale("orders", 3, "2")

    nodes = [node.machine for node in deployment.nodes]
    deployment.world.network.cut(["test"], nodes, delay_s=ROUND_TRIP_S / 2, is_steady=True)


@pytest.mark.virtual_time
@pytest.mark.usefixtures("_distant_registry")
async def test_queries_need_few_round_trips(deployment: Deployment) -> None:
    counts = {line: await round_trips_of(deployment, line, code) for line, code in QUERIES.items()}

    # OpenSSL checks the certificates against the real clock, so they may seem invalid.
    counts["doctor"] = await round_trips_of(deployment, "doctor", exits.OK, exits.NOT_AS_WANTED)

    assert {line: count for line, count in counts.items() if count > ROUND_TRIPS_MAX} == {}
    # It has to learn the members first, and then reads from all of them at once.
    assert await round_trips_of(deployment, "audit --compare", exits.OK) <= 10
