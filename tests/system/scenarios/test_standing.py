"""A deployed program stops if any node knows of a later deploy, and for no other reason."""

import asyncio
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import pytest

from tests.support.standings import confirm, put_record, record_on
from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Node, Program
from tests.virtual.world import inside
from waypost._apps.run import child, standing
from waypost._apps.run.standing import START_WAIT_S, StandingGuard, may_start
from waypost._base.protocol.access.addresses import parse_addresses
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._client.admin import request_access
from waypost._client.core import ClientCore
from waypost._client.link import remembered_members
from waypost._client.link.remembered_members import known_addresses
from waypost._client.settings.options import connect_options
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time

STOP_S = 20


class Unit(Program):
    """The part of ``waypost run --confirmation`` that asks. Its program ignores stop signals."""

    def __init__(self, deployment: Deployment, path: Path) -> None:
        super().__init__("db", "m1")
        self.path = path
        self.token = secrets.token_hex()
        self.nodes = deployment.nodes
        self.events: list[str] = []
        deployment.programs.append(self)

    async def _main(self, stop: asyncio.Event) -> None:
        addresses = ",".join(node.address for node in self.nodes)
        server = f"{self.token}@{addresses}#{self.nodes[0].server.node.fingerprint}"
        await may_start(self.path, server, is_job=False)

        self.events.append("start")
        self.ended = asyncio.create_task(stop.wait())
        self.guard = guard = StandingGuard(self.path, server, STOP_S)
        program = cast("child.Program", self)
        self.send_signal = guard.watch(program, lambda _: self.events.append("stop"))
        await self.ended

    def kill(self) -> None:
        self.events.append("kill")

    async def run(self) -> None:
        self.launch()
        await wait_until(lambda: self.events == ["start"])


@pytest.fixture
async def unit(deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Unit:
    """A program that the first deploy has confirmed, with a token that no node knows."""
    monkeypatch.setenv("CACHE_DIRECTORY", str(tmp_path))
    await deployment.start_cluster()
    place("m1", 1, deployment.nodes)

    unit = Unit(deployment, tmp_path / "confirmation.json")
    confirm(unit.path, 1)
    return unit


def place(machine: str, deploy: int, nodes: Sequence[Node]) -> None:
    put_record(record_on(machine, deploy), *(node.server for node in nodes))


def problems(node: Node) -> dict[str, str]:
    with inside(node.process):
        return {problem.kind: problem.message for problem in node.server.node.problems.current()}


async def test_fresh_node_starts_a_program_at_once(unit: Unit) -> None:
    unit.launch()
    await advance(0.5)
    assert unit.events == ["start"]


async def test_stale_own_node_does_not_start_a_program(deployment: Deployment, unit: Unit) -> None:
    own = deployment.followers[0]
    others = [node for node in deployment.nodes if node is not own]
    place("m2", 2, others)

    link = deployment.world.network.cut(["m1", own.machine], [node.machine for node in others])
    unit.launch()
    await advance(2)
    link.repair()

    await advance(60)
    assert unit.events == []


async def test_running_program_asks_the_members_that_its_clients_learn(
    deployment: Deployment, unit: Unit
) -> None:
    first = deployment.followers[0]
    others = [node for node in deployment.nodes if node is not first]
    unit.nodes = [first]
    await unit.run()

    client = ClientCore(connect_options(deployment.operator_at(first), cache_dir=None))
    await client.channel.connected()
    await client.close()

    with deployment.killed(first):
        place("m2", 2, others)
        await advance(15)
        assert unit.events == ["start", "stop"]


async def test_client_restarts_without_the_node_that_it_was_given(
    deployment: Deployment, unit: Unit
) -> None:
    first = deployment.followers[0]
    options = connect_options(deployment.operator_at(first), cache_dir=None)

    async def connected_node() -> str:
        client = ClientCore(options)
        try:
            return str((await client.channel.connected()).address)
        finally:
            await client.close()

    assert await connected_node() == first.address
    with deployment.killed(first):
        assert await connected_node() != first.address


async def test_start_learns_the_members_from_its_own_node(
    deployment: Deployment, unit: Unit, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone, own = deployment.followers
    server = deployment.operator_at(gone)
    monkeypatch.setattr(
        remembered_members, "own_node_addresses", lambda _: parse_addresses(own.address)
    )

    with deployment.killed(gone):
        await remembered_members.learn_from_own_node(server)

    known = known_addresses(parse_connection_string(server))
    assert set(map(str, known)) == {node.address for node in deployment.nodes}


async def test_program_starts_late_without_a_quorum(deployment: Deployment, unit: Unit) -> None:
    with deployment.killed(*deployment.followers):
        unit.launch()
        await advance(START_WAIT_S - 0.5)
        assert unit.events == []

        await advance(1)
        assert unit.events == ["start"]


async def test_node_without_a_quorum_stops_a_program_but_reports_nothing(
    deployment: Deployment, unit: Unit
) -> None:
    survivor = deployment.leader
    place("m2", 2, [survivor])

    with deployment.killed(*deployment.followers):
        await advance(10)
        unit.launch()
        await advance(30)
        assert unit.events == []
        assert "ProgramStopped" not in problems(survivor)


@pytest.mark.parametrize("outage_s", [30, 31, 32, 33])
async def test_program_stops_soon_after_the_registry_returns(
    deployment: Deployment, unit: Unit, outage_s: int
) -> None:
    place("m2", 2, deployment.nodes)
    with deployment.cut_off(unit):
        await unit.run()
        await advance(outage_s)
        assert unit.events == ["start"]

    await advance(2)
    assert unit.events == ["start", "stop"]


async def test_program_that_ignores_the_stop_is_killed(deployment: Deployment, unit: Unit) -> None:
    await unit.run()
    place("m2", 2, deployment.followers[:1])
    await wait_until(lambda: "stop" in unit.events)

    await advance(STOP_S - 1)
    assert "kill" not in unit.events
    await advance(2)
    assert "kill" in unit.events


async def test_first_signal_after_the_verdict_keeps_the_drain(unit: Unit) -> None:
    await unit.run()
    place("m2", 2, unit.nodes)
    await wait_until(lambda: "stop" in unit.events)

    unit.send_signal(15)
    assert unit.events == ["start", "stop"]
    unit.send_signal(15)
    assert unit.events == ["start", "stop", "stop"]


async def test_verdict_after_a_signal_keeps_the_drain(unit: Unit) -> None:
    await unit.run()
    unit.send_signal(15)
    place("m2", 2, unit.nodes)

    await advance(60)
    assert unit.events == ["start", "stop"]


@pytest.mark.parametrize("mode", ["enforced", "mixed"])
async def test_ended_token_is_no_evidence_and_no_problem(
    deployment: Deployment, unit: Unit, mode: str
) -> None:
    operator = deployment.operator_at(deployment.leader)
    allow = AccessRequest("allow", "db", Grants(), sha256_of(unit.token), ms=20_000)
    await request_access(operator, allow)
    if mode == "mixed":
        await request_access(operator, AccessRequest("open", anyway=True))
    await advance(30)
    before = [problems(node).keys() for node in deployment.nodes]

    await unit.run()
    await advance(minutes=3)
    assert unit.events == ["start"]
    assert [problems(node).keys() for node in deployment.nodes] == before

    place("m2", 2, deployment.nodes)
    await advance(6)
    assert unit.events == ["start", "stop"]


async def test_restored_record_stops_no_newer_program(unit: Unit) -> None:
    confirm(unit.path, 3)
    place("m2", 2, unit.nodes)

    await unit.run()
    await advance(60)
    assert unit.events == ["start"]


async def test_verdict_about_an_earlier_confirmation_is_ignored(unit: Unit) -> None:
    await unit.run()
    await advance(1)
    confirm(unit.path, 3)
    place("m2", 2, unit.nodes)

    await advance(60)
    assert unit.events == ["start"]


async def test_trial_runs_until_it_is_confirmed_and_superseded(unit: Unit) -> None:
    unit.path.write_text("{")
    place("m2", 2, unit.nodes)

    await unit.run()
    await advance(60)
    assert unit.events == ["start"]

    confirm(unit.path, 1)
    await advance(6)
    assert unit.events == ["start", "stop"]


async def test_held_program_is_reported_until_it_is_confirmed_again(unit: Unit) -> None:
    place("m2", 2, unit.nodes)
    unit.launch()
    await advance(minutes=3)
    assert unit.events == []
    for node in unit.nodes:
        assert "m1 has stopped these programs of shop: db" in problems(node)["ProgramStopped"]

    confirm(unit.path, 3)
    await advance(2)
    assert unit.events == ["start"]

    place("m1", 3, unit.nodes)
    assert "ProgramStopped" not in problems(unit.nodes[0])


async def test_verdict_outlasts_a_restart_during_an_outage(
    deployment: Deployment, unit: Unit
) -> None:
    await unit.run()
    place("m2", 2, unit.nodes)
    await wait_until(lambda: "stop" in unit.events)

    with deployment.cut_off(unit):
        unit.process.kill()
        unit.launch()
        await advance(60)
        assert unit.events == ["start", "stop"]

        confirm(unit.path, 3)
        await advance(START_WAIT_S + 2)
        assert unit.events == ["start", "stop", "start"]


def become(monkeypatch: pytest.MonkeyPatch, name: str, machine_id: str) -> None:
    monkeypatch.setattr(standing, "_own_name", lambda: name)
    monkeypatch.setattr(standing, "machine_id", lambda: machine_id)


@pytest.mark.parametrize(
    ("name", "machine_id", "confirmed_id"),
    [("m2", "a", "a"), ("m1", "b", "a"), ("m2", "", "a"), ("m2", "b", "")],
)
async def test_one_difference_stops_nothing(
    unit: Unit, monkeypatch: pytest.MonkeyPatch, name: str, machine_id: str, confirmed_id: str
) -> None:
    become(monkeypatch, name, machine_id)
    confirm(unit.path, 1, machine_id=confirmed_id)
    assert await asyncio.wait_for(may_start(unit.path, "", is_job=True), 2 * START_WAIT_S)


async def test_copy_waits_for_a_deploy_and_skips_its_jobs(
    deployment: Deployment, unit: Unit, monkeypatch: pytest.MonkeyPatch
) -> None:
    become(monkeypatch, "m2", "b")
    confirm(unit.path, 1, machine_id="a")
    assert not await may_start(unit.path, "", is_job=True)

    with deployment.cut_off(unit):
        unit.launch()
        await advance(20)
    assert unit.events == []

    confirm(unit.path, 2, machine="m2", machine_id="b")
    await advance(2)
    assert unit.events == ["start"]


@pytest.mark.parametrize(("name", "machine_id"), [("m2", "a"), ("m1", "b")])
async def test_copy_that_has_seen_the_original_stays_off(
    unit: Unit, monkeypatch: pytest.MonkeyPatch, name: str, machine_id: str
) -> None:
    become(monkeypatch, name, machine_id)
    confirm(unit.path, 1, machine_id="a")
    await unit.run()
    with inside(unit.process):
        unit.guard.note_original(Instance(service="db", id="i", host="10.0.0.9", port=80))
    await wait_until(lambda: "stop" in unit.events)

    unit.process.kill()
    unit.launch()
    await advance(20)
    assert unit.events == ["start", "stop"]

    confirm(unit.path, 2, machine=name, machine_id=machine_id)
    await advance(2)
    assert unit.events == ["start", "stop", "start"]


async def test_confirmed_machine_never_takes_itself_for_a_copy(
    unit: Unit, monkeypatch: pytest.MonkeyPatch
) -> None:
    become(monkeypatch, "m1", "a")
    confirm(unit.path, 1, machine_id="a")
    await unit.run()
    with inside(unit.process):
        unit.guard.note_original(Instance(service="db", id="i", host="10.0.0.9", port=80))

    await advance(10)
    assert unit.events == ["start"]
