"""Generated configurations are exported without a loss, and a crash never applies a part of one."""

import asyncio
import json
import os
import secrets
import tomllib
from contextlib import suppress
from itertools import count
from pathlib import Path

import jsonschema
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from docgen.reference import SCHEMA
from docgen.reference.apply import schema_text
from tests.support.configurations import CONFIGURATIONS, record_writes
from tests.support.nodes import secured_config, server_in_thread
from tests.support.paths import ROOT
from tests.support.processes import Cli, NodeProcess
from tests.support.secured import connection_string_for
from waypost._apps.file.files import read_configuration
from waypost._base.net.operator_socket import operator_connection_string
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService, Entry, EntryKey
from waypost._client.admin import request_configuration
from waypost.errors import TimedOut, Unavailable

SLOW = settings(suppress_health_check=list(HealthCheck), phases=[Phase.generate])


def shown(configuration: Apply) -> dict[EntryKey, Entry]:
    return {
        key: entry.without_secrets if isinstance(entry, DeclaredService) else entry
        for key, entry in configuration.entries().items()
    }


def exported(cli: Cli, server: str) -> Path:
    (file := cli.directory / "export.toml").write_text(
        cli.run("export", server=server).out, "utf-8"
    )
    return file


@pytest.mark.timeout(1_800)  # The long variant needs about three minutes of CPU time.
@pytest.mark.parametrize("examples", [15, pytest.param(1_000, marks=pytest.mark.prove)])
def test_applying_an_export_changes_nothing(cli: Cli, examples: int) -> None:
    schema = schema_text()
    assert schema == (ROOT / SCHEMA).read_text("utf-8"), "Run 'python -m docgen'."
    validator = jsonschema.Draft7Validator(json.loads(schema))
    with server_in_thread(secured_config(cli.directory / "data")) as thread:
        server, writes = connection_string_for(thread.server), record_writes(thread.server)

        @settings(SLOW, max_examples=examples)
        @given(CONFIGURATIONS)
        def check(configuration: Apply) -> None:
            request, before = ConfigurationRequest("apply", configuration), len(writes)
            asyncio.run(request_configuration(server, request))
            assert (after := len(writes)) <= before + 1

            file = exported(cli, server)
            entries = {
                key: each.entry
                for key, each in read_configuration(file, "", os.environ).entries.items()
            }
            assert entries == shown(configuration)
            validator.validate(tomllib.loads(file.read_text("utf-8")))
            options = ["--prune"] if entries else []
            assert cli.run("diff", str(file), *options, server=server).code == 0
            assert cli.run("apply", str(file), *options, server=server).code == 0
            asyncio.run(request_configuration(server, request))
            assert len(writes) == after

        check()


async def apply_until_killed(node: NodeProcess, pair: list[Apply], delay_s: float) -> list[Apply]:
    """Apply two configurations in turn. Return the last confirmed one and the one after it."""
    assert node.directory is not None
    server, sent = operator_connection_string(node.directory), list[Apply]()
    with suppress(Unavailable, TimedOut):
        for number in count():
            # These entries tell the rounds apart, and make the node spend its time on applying.
            more = {f"s{n}": DeclaredService(min_instances=number) for n in range(100)}
            sent.append(replace(pair[number % 2], services=pair[number % 2].services | more))
            # Otherwise, a restarted node waits for its clients before it removes a grant.
            request = ConfigurationRequest("apply", sent[-1], anyway=True)
            await request_configuration(server, request)
            if number == 1:
                asyncio.get_running_loop().call_later(delay_s, node.kill)
    return sent[-2:]


@pytest.mark.parametrize("examples", [3, pytest.param(40, marks=pytest.mark.prove)])
def test_killed_node_has_the_old_or_the_new_configuration(cli: Cli, examples: int) -> None:
    directory = cli.directory / "data"
    (secret := cli.directory / "secret").write_text(secrets.token_hex(32))
    secret.chmod(0o600)
    with NodeProcess(
        "--secret-file", str(secret), directory=directory, environment=cli.env
    ) as node:

        @settings(SLOW, max_examples=examples)
        @given(st.lists(CONFIGURATIONS, min_size=2, max_size=2), st.integers(1, 100))
        def check(pair: list[Apply], delay_ms: int) -> None:
            allowed = asyncio.run(apply_until_killed(node, pair, delay_ms / 1000))
            node.start()

            file = exported(cli, operator_connection_string(directory))
            entries = {
                key: each.entry
                for key, each in read_configuration(file, "", os.environ).entries.items()
            }
            assert entries in [shown(each) for each in allowed]

        check()
