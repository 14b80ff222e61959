"""The polled APIs share one bounded cache of encoded instances, which changes no response."""

import asyncio
import random
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.routing import write_rule
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import commands
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._compat.eureka.catalog_view import NodeCaches
from waypost._compat.nacos.host_list import HostList
from waypost._server.registry.reads import encodings
from waypost._server.registry.reads.encodings import Encodings
from waypost._server.registry.reads.shared import SharedResponses
from waypost._server.runtime.chunking import at_once
from waypost.model import HEALTHS, Instance
from waypost.testing._controller import FakeClock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("consul", "eureka", "nacos"),
    pytest.mark.grants("admin"),
]

SERVICES = ("team/web", "team/web", "team/web", "db")
NODES = ("n1", "10.0.0.1")
"""The second is also the node of the instances that name none."""
GRANTS = {
    "owner": Grants(register=("team/web",), resolve=("team/web",)),
    "caller": Grants(resolve=("team/web",)),
    "broad": Grants(resolve=("*", "team/web")),
    "viewer": Grants(viewer=True),
    "tenant": Grants(resolve=("web",), namespace="team"),
}
WEB = "web.service.team.ns"
POLLS = (
    f"/v1/health/service/{WEB}",
    f"/v1/health/service/{WEB}?passing",
    f"/v1/health/service/{WEB}?tag=a",
    f"/v1/health/service/{WEB}?filter=Checks.Status!=critical",
    f"/v1/catalog/service/{WEB}",
    "/v1/health/state/any",
    "/v1/health/state/passing?filter=Node==n1",
    "/prometheus/sd",
    "/api/v1/services/team%2Fweb?health=any",
    "/api/v1/traefik?service=team/web",
    "/eureka/apps",
    f"/eureka/vips/{WEB}",
    f"/nacos/v1/ns/instance/list?serviceName={WEB}",
)


async def poll(server: LocalServer, path: str, identity: str = "") -> tuple[int, str]:
    """Return the status and the body, without the fields that show the time."""
    headers = {"authorization": f"Bearer {token_for(identity)}"} if identity else {}
    response = await server.client.get(path, headers=headers)
    return response.status_code, re.sub(r'"(lastRefTime|age_ms)":\d+', "", response.text)


@pytest.fixture
def without_response_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Build each response from its instances, so that a whole cached one cannot hide a fault."""

    def no_applications(*_: object, **__: object) -> dict[str, Any]:
        return {}

    def not_found(*_: object) -> None:
        return None

    def rebuild(hosts: HostList) -> None:
        at_once(hosts._replace_snapshot())

    monkeypatch.setattr(SharedResponses, "find", not_found)
    monkeypatch.setattr(NodeCaches, "applications", no_applications)
    monkeypatch.setattr(HostList, "_refresh", rebuild)


@contextmanager
def without_encodings() -> Generator[None]:
    def call(_: Encodings, encode: Callable[..., object], *inputs: object) -> object:
        return encode(*inputs)

    def get(cache: Encodings, _: object, encode: Callable[..., object], *inputs: object) -> object:
        return call(cache, encode, *inputs)

    with patch.multiple(Encodings, call=call, get=get):
        yield


async def change(server: LocalServer, rng: random.Random) -> None:
    """Change something that a response shows. The registry may refuse the change."""
    write = server.registry.write
    service, name, node = rng.choice(SERVICES), f"i{rng.randrange(3)}", rng.choice(NODES)
    instance = Instance(
        service,
        name,
        "10.0.0.1",
        8000 + int(name[1]),
        rng.choice((None, None, 0.0, 0.5, 3.0)),
        version=rng.choice("12"),
        tags=(rng.choice("ab"),),
        node=rng.choice(("", *NODES)),
    )
    owner = rng.choice(((service, name, ""), (service, name, ""), ("", "", node)))
    status = rng.choice(("passing", "warning", "critical"))
    output = f"output {rng.randrange(3)}"

    match rng.randrange(12):
        case 0 | 1:
            await write([commands.Register(instance)])
        case 2:
            attach = commands.Attach(name, "far", 60_000, 60_000)
            (attachment,) = (await write([attach])).outcomes
            assert isinstance(attachment, int)
            await write([commands.Register(instance, name), commands.Suspect(name, attachment)])
        case 3:
            await write([commands.SetHealth(service, name, rng.choice(HEALTHS), output)])
        case 4 | 5:
            check = Check("c", kind="manual", notes="secret", external='{"Type":"tcp"}')
            await write([commands.PutCheck(*owner, check, status, output)])
        case 6:
            await write([commands.ReportCheck(*owner, "c", "critical", output, is_silent=True)])
        case 7:
            await write([commands.DropCheck(*owner, "c")])
        case 8 | 9:
            await write([commands.PutNode(NodeEntry(node, "10.0.0.1", meta={"m": output}))])
        case 10:
            share = rng.choice((0.0, 10.0, 50.0))
            await write_rule(server, service, RoutingRule({"1": 100 - share, "2": share}))
        case _:
            await write([rng.choice((commands.Deregister(service, name), commands.DropNode(node)))])


@pytest.mark.usefixtures("without_response_caches")
@pytest.mark.parametrize("seed", range(2))
async def test_cached_responses_equal_fresh_ones(seed: int) -> None:
    rng = random.Random(seed)
    served = set[str]()

    async def run_node() -> None:
        async with running_server(clock=FakeClock()) as server:
            await enforce(server, GRANTS)
            for _ in range(25):
                for _ in range(3):
                    await change(server, rng)
                for path in (POLLS[0], *rng.sample(POLLS, 3)):
                    for identity in rng.sample(("ann", *GRANTS), 2):
                        cached = await poll(server, path, identity)
                        with without_encodings():
                            assert cached == await poll(server, path, identity), (path, identity)
                        if cached[0] == 200 and re.search("10.0.0.1|n1", cached[1]):
                            served.add(path)

    # Both nodes use this loop's cache. As after a restore, the same revisions then have other data.
    for _ in range(2):
        await asyncio.create_task(run_node())  # The task's context has the node's principal.
    assert served == set(POLLS)


@pytest.mark.usefixtures("without_response_caches")
async def test_declared_health_shows_although_a_check_is_worse(server: LocalServer) -> None:
    await server.register("team/web", "i0")
    check = commands.PutCheck("team/web", "i0", "", Check("c", kind="manual"), "critical")
    await server.registry.write([check])
    await poll(server, POLLS[0])

    await server.registry.write([commands.SetHealth("team/web", "i0", "warning", "slow disk")])

    _, body = await poll(server, POLLS[0])
    assert "slow disk" in body


@pytest.mark.usefixtures("without_response_caches")
@pytest.mark.parametrize("path", POLLS)
async def test_poll_encodes_only_the_changed_instance(server: LocalServer, path: str) -> None:
    for number in range(30):
        await server.register("team/web", f"i{number}", port=8000 + number, tags=("a",), node="n1")
    await poll(server, path)
    await server.register("team/web", "i0", port=9000, tags=("a",), node="n1")

    with patch.object(Encodings, "_add", autospec=True, side_effect=Encodings._add) as add:
        status, _ = await poll(server, path)

    assert status == 200
    assert 1 <= add.call_count <= 3


async def test_poll_larger_than_the_cache_still_finds_a_part() -> None:
    cache, encoded = Encodings(), list[int]()

    def encode(number: int) -> bytes:
        encoded.append(number)
        return b"%1000d" % number

    with patch.object(encodings, "BYTES_MAX", 140_000):  # About 100 values fit.
        for _ in range(4):
            encoded.clear()
            for number in range(120):
                assert int(cache.call(encode, number)) == number
                assert cache.size <= encodings.BYTES_MAX

    assert 20 <= len(encoded) <= 60


async def test_unused_values_expire_without_another_request() -> None:
    cache = Encodings()
    with patch.object(encodings, "RETAINED_S", 0):
        for number in range(1_000):
            cache.call(str, number)
        assert cache.size > 0
        await wait_until(lambda: cache.size == 0, "the cache is empty")
