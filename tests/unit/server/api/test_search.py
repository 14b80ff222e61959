"""Tests for the search route, and for the filters of the overview."""

from collections.abc import Iterable
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutKey, Register
from waypost._base.protocol.problems import NodeProblem
from waypost._server.runtime.problems import Shows, per_service
from waypost.model import Instance


async def found(server: LocalServer, text: str, token: str = "", **more: Any) -> list[str]:
    headers = {"authorization": f"Bearer {token}"} if token else {}
    response = await server.request(
        "/api/v1/search", params={"text": text, **more}, headers=headers
    )
    body = response.json()
    if not more.keys() & {"limit", "offset"}:  # A count must not reveal what is hidden.
        for kind in ("service", "instance", "key"):
            assert body[f"{kind}_count"] == len(body[f"{kind}s"])
    return [
        *(each["service"] for each in body["services"]),
        *(each["id"] for each in body["instances"]),
        *(f"{each['namespace']}:{each['key']}" for each in body["keys"]),
    ]


async def fill(server: LocalServer) -> None:
    await server.register("web", "Front-1", host="127.0.0.9", port=8123, tags=("Größe", "ÜBER"))
    await server.register("web", "six", host="::1", port=81, meta={"note": "unsearched"})
    await server.register("test/web", "front-2", host="127.0.0.8", port=82, tags=("blue",))
    await server.registry.write([PutKey("/web/Mode", b"hunter2"), PutKey("test/web/mode", b"")])


@pytest.mark.grants("operate", "keys")
async def test_search_finds_names_addresses_and_tags_but_no_values(server: LocalServer) -> None:
    await fill(server)
    expected = {
        "web": ["test/web", "web", ":web/Mode", "test:web/mode"],
        " FRONT-1 ": ["Front-1"],
        "127.0.0.9": ["Front-1"],
        "0.9:81": ["Front-1"],
        "8123": ["Front-1"],
        ":82": ["front-2"],
        "::1": ["six"],
        "[::1]:81": ["six"],
        "1]": ["six"],
        "blue": ["front-2"],
        "über": ["Front-1"],
        "test": ["test/web"],
        **{text: [] for text in ("hunter2", "unsearched", "passing", ".*", "größe über")},
    }
    assert {text: await found(server, text) for text in expected} == expected


@pytest.mark.grants("operate", "keys")
async def test_search_keeps_to_the_selected_namespace(server: LocalServer) -> None:
    await fill(server)
    assert await found(server, "", namespace="test") == ["test/web", "front-2", "test:web/mode"]
    assert await found(server, "", namespace="/") == ["web", "Front-1", "six", ":web/Mode"]


async def test_search_keeps_to_the_grants(server: LocalServer) -> None:
    await fill(server)
    await enforce(server, {"web": Grants(resolve=("web",)), "keys": Grants(keys_read=("web/*",))})
    assert await found(server, "", token_for("web")) == ["web", "Front-1", "six"]
    assert await found(server, "", token_for("keys")) == [":web/Mode"]


async def test_exact_match_comes_first_and_pages_cover_all(server: LocalServer) -> None:
    ids = [f"i1{n}" for n in range(300)]
    await server.registry.write(
        [Register(Instance("web", each, "127.0.0.1", 80)) for each in (*ids, "i1")]
    )
    pages = [await found(server, "i1", limit=200, offset=offset) for offset in (0, 200)]
    assert pages == [["i1", *ids[:199]], ids[199:]]


@pytest.mark.parametrize("text", ["a\nb", "a" * 1_025], ids=["lines", "long"])
async def test_unusable_text_is_rejected(server: LocalServer, text: str) -> None:
    await server.request("/api/v1/search", 400, params={"text": text})


async def test_overview_ignores_spaces_around_a_name(server: LocalServer) -> None:
    await fill(server)
    response = await server.request("/api/v1/overview", params={"name": "web "})
    assert response.json()["matching"] == 2


async def test_overview_omits_the_problems_of_other_namespaces(server: LocalServer) -> None:
    # So many services are down that one problem summarizes some of them.
    names = (*(f"other/down-{n}" for n in range(12)), "test/mine")

    def down(shows: Shows, _: Shows | None) -> Iterable[NodeProblem]:
        notes = dict.fromkeys(filter(shows, names), "")
        return per_service("ServiceDown", "error", "", "{0} is down.", notes)

    server.node.problems.add_filtered(down)
    for problem in (
        NodeProblem("DiskLow", "warning", "The disk is low."),
        NodeProblem("MountLost", "error", "A mount is lost.", "shop.other", scope="clients"),
    ):
        server.node.problems.add_permanent(problem)

    async def shown(namespace: str) -> str:
        response = await server.request("/api/v1/overview", params={"namespace": namespace})
        return " ".join(each["message"] for each in response.json()["status"]["problems"])

    texts = ("test/mine", "other/down", "mount is lost", "disk is low")
    for namespace, expected in {"test": (0, 3), "other": (1, 2, 3), "/": (3,)}.items():
        page = await shown(namespace)
        assert [text for text in texts if text in page] == [texts[at] for at in expected]
