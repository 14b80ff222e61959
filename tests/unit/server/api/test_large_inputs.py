"""An input that is too large for one step of the event loop is rejected early or split."""

import json
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.nodes import LocalServer
from tests.support.secured import connected
from waypost._base.protocol import field_limits
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import PutCheck, PutKey, Register, RegisterChecked
from waypost._server.features.keys import operations
from waypost.errors import Invalid
from waypost.model import Instance
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, JSON_VALUES_MAX

CHECK = Check("c", kind="manual")
TEXTS = st.text('a,[{"\\', max_size=6)


@pytest.mark.parametrize(
    "command",
    [
        PutCheck("web", "a", "", CHECK),
        RegisterChecked(Register(Instance("web", "a", "127.0.0.1", 80)), (CHECK,)),
    ],
)
async def test_checks_count_toward_the_limit_of_a_write(server: LocalServer, command: Any) -> None:
    async with connected(server, "") as peer:
        peer.request(wire.WRITE, [command] * (COMMANDS_PER_WRITE_MAX // 2 + 1))
        kind, _, body = await peer.frame()

    assert kind == wire.FAULT
    assert wire.decode_fault(body).field == "commands"


async def test_large_rest_batch_is_applied_in_ordered_entries(server: LocalServer) -> None:
    item = {"op": "register", "service": "web", "id": "a", "host": "127.0.0.1", "ttl": 0}
    items = [item | {"port": port} for port in range(1, 301)]

    response = await server.request("/api/v1/batch", method="POST", json={"items": items})

    revisions = [result["revision"] for result in response.json()["results"]]
    assert revisions == sorted(revisions)
    assert revisions[0] < revisions[-1]
    assert [each.instance.port for each in server.node.catalog.records("web")] == [300]


async def test_checks_are_counted_before_they_are_converted(server: LocalServer) -> None:
    body = {"host": "127.0.0.1", "port": 1, "checks": [{"id": "", "kind": "manual"}] * 65}

    response = await server.request("/api/v1/services/w/instances/a", 400, method="PUT", json=body)

    assert response.json()["field"] == "checks"


@pytest.mark.parametrize(
    "path",
    [
        "/api/v1/services/web/instances/a",
        pytest.param("/v1/agent/service/register", marks=pytest.mark.needs("consul")),
    ],
)
async def test_http_body_with_too_many_values_is_rejected(server: LocalServer, path: str) -> None:
    response = await server.request(path, 400, method="PUT", json={"x": [0] * JSON_VALUES_MAX})

    assert "JSON values. Shorten 'x'" in response.text


@pytest.mark.slow
@given(st.dictionaries(TEXTS, TEXTS, max_size=5))
def test_punctuation_in_json_strings_is_not_counted(pairs: dict[str, str]) -> None:
    body = json.dumps([pairs, "," * JSON_VALUES_MAX]).encode()
    room = JSON_VALUES_MAX - 2 - max(1, len(pairs))

    field_limits.validate_json_size(body[:-1] + b",0" * room + b"]")
    with pytest.raises(Invalid):
        field_limits.validate_json_size(body[:-1] + b",0" * (room + 1) + b"]")


@pytest.mark.needs("consul")
@pytest.mark.parametrize(
    "names",
    [
        [str(number) for number in range(200)],
        ["a" * length for length in range(200)],
        [chr(0x100 + number) for number in range(200)],
    ],
    ids=["numbers", "nested", "flat"],
)
@pytest.mark.parametrize("limit", [7, 150])
async def test_large_tree_is_deleted_in_bounded_writes(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, names: list[str], limit: int
) -> None:
    monkeypatch.setattr(operations, "TREE_KEYS_MAX", limit)
    node, others = server.node, ["s", "t", "t0"]
    await server.registry.write(
        [PutKey(f"/{key}", b"") for key in (*others, *(f"t/{n}" for n in names))]
    )
    counts = [len(node.catalog.keys)]
    stop = node.observers.key_waits.on_prefix("/t/", lambda: counts.append(len(node.catalog.keys)))

    await server.request("/v1/kv/t/?recurse", method="DELETE")

    stop()
    assert [pair.key[1:] for pair in node.catalog.keys.under("")] == others
    assert max(before - after for before, after in pairwise(counts)) <= limit
