"""Two machines with one disk share an instance id, and the live one keeps it."""

import asyncio
import secrets

import pytest

from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Program
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._client.admin import request_access
from waypost._client.lifecycle.claim import HANDOVER_S, Claim
from waypost._client.lifecycle.lifecycle import Lifecycle
from waypost._client.lifecycle.server import Events, Server
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost._client.registry import TTL_DEFAULT_S
from waypost._server.catalog.instances import registrations
from waypost.model import Instance, Record

pytestmark = pytest.mark.virtual_time

PORT = 5000


class Replica(Program, Events):
    """The part of ``waypost run`` that keeps a deployed service registered."""

    def __init__(self, deployment: Deployment, machine: str, token: str) -> None:
        super().__init__(f"db-{machine}", machine)
        addresses = ",".join(node.address for node in deployment.nodes)
        self.registry = f"{token}@{addresses}#{deployment.leader.server.node.fingerprint}"
        self.address = f"{self.ip}:{PORT}"
        self.id = "m1-r1-1"
        self.has_claim = True
        self.registrations = 0
        self.originals: set[str] = set()
        deployment.programs.append(self)

    def registered(self, instance: Instance, library: str) -> None:
        self.registrations += 1

    async def _main(self, stop: asyncio.Event) -> None:
        options = {"registry": self.registry, "id": self.id, "host": self.ip}
        server = Server(InstanceSettings("db", options, {}), Listening("", PORT))
        if self.has_claim:
            server.claim = Claim(lambda holder: self.originals.add(holder.host))

        self.lifecycle = Lifecycle(server, self)
        async with await asyncio.start_server(lambda _, writer: writer.close(), self.ip, PORT):
            running = asyncio.create_task(self.lifecycle.run())
            await stop.wait()
            self.lifecycle.stop("leave")
            await running


def serving(deployment: Deployment) -> set[str]:
    return deployment.leader.instances("db")


@pytest.fixture
async def token(deployment: Deployment) -> str:
    await deployment.start_cluster()
    token = secrets.token_hex()
    allow = AccessRequest("allow", "db", Grants(register=("db",)), sha256_of(token))
    await request_access(deployment.operator_at(deployment.leader), allow)
    return token


@pytest.fixture
async def original(deployment: Deployment, token: str) -> Replica:
    replica = Replica(deployment, "m1", token)
    replica.launch()
    await wait_until(lambda: serving(deployment) == {replica.address})
    return replica


@pytest.fixture
async def copy(deployment: Deployment, token: str) -> Replica:
    return Replica(deployment, "m2", token)


async def test_copy_waits_and_recognizes_the_original(original: Replica, copy: Replica) -> None:
    copy.launch()
    await advance(HANDOVER_S + 5)

    assert (original.registrations, copy.registrations) == (1, 0)
    assert copy.originals == {original.ip}


async def test_copy_looks_first_after_an_outage(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    with deployment.cut_off(copy):
        copy.launch()
        await advance(20)
    await advance(20)

    assert copy.registrations == 0
    assert serving(deployment) == {original.address}


async def test_early_restart_of_the_original_hands_nothing_over(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    copy.launch()
    await advance(3)
    await original.process.terminate()
    await advance(HANDOVER_S - 5)
    original.launch()
    await advance(10)

    assert copy.registrations == 0
    assert serving(deployment) == {original.address}


async def test_copy_replaces_an_original_that_stays_away(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    copy.launch()
    await advance(HANDOVER_S + 5)
    original.process.kill()

    await advance(HANDOVER_S - 1)
    assert copy.registrations == 0
    await advance(3)
    assert serving(deployment) == {copy.address}


async def test_new_address_after_a_power_cut_waits_only_for_the_lease(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    with deployment.cut_off(original):
        copy.launch()
        await advance(TTL_DEFAULT_S + 1)

        assert serving(deployment) == {copy.address}
        assert not copy.originals


@pytest.mark.parametrize(("host", "is_free"), [("127.1.0.1", True), ("127.1.0.2", False)])
def test_only_an_evicted_predecessor_frees_the_id_at_once(host: str, is_free: bool) -> None:
    claim = Claim(lambda _: None)
    instance = Instance("db", "m1-r1-1", host="127.1.0.1", port=PORT)
    occupant = Record(instance, "passing", 0, "", False, "session", 1)

    assert not claim.may_register(occupant, 0, TTL_DEFAULT_S, (host, PORT))
    assert claim.may_register(None, TTL_DEFAULT_S, TTL_DEFAULT_S, (host, PORT)) == is_free


async def test_returning_replica_does_not_take_the_id_back(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    with deployment.cut_off(original):
        copy.launch()
        await advance(20)
    await advance(minutes=2)

    assert (original.registrations, copy.registrations) == (1, 1)
    assert serving(deployment) == {copy.address}


async def test_superseded_replica_registers_again(
    deployment: Deployment, original: Replica, copy: Replica
) -> None:
    copy.has_claim = False  # As in an earlier build.
    copy.launch()
    await advance(2 * HANDOVER_S)
    assert serving(deployment) == {copy.address}
    assert not original.originals

    await copy.process.terminate()
    await advance(HANDOVER_S + 2)
    assert serving(deployment) == {original.address}


async def test_replica_registers_once_its_token_is_valid(
    deployment: Deployment, token: str
) -> None:
    later_token = secrets.token_hex()
    replica = Replica(deployment, "m1", later_token)
    replica.launch()
    await advance(20)
    assert replica.lifecycle.registrar.is_refused

    allow = AccessRequest("allow", "later", Grants(register=("db",)), sha256_of(later_token))
    await request_access(deployment.operator_at(deployment.leader), allow)
    await advance(20)
    assert serving(deployment) == {replica.address}


async def test_refused_replica_tries_again(
    deployment: Deployment, original: Replica, copy: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy.id = "m2-r1-1"
    with monkeypatch.context() as patch:
        patch.setattr(registrations, "INSTANCES_PER_SERVICE_MAX", 1)
        copy.launch()
        await advance(10)
        assert copy.lifecycle.registrar.is_refused

    await advance(30)
    assert serving(deployment) == {original.address, copy.address}
