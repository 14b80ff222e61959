"""Check the responses of ``/v1/txn`` against the behavior of Consul 1.16."""

import base64
from typing import Any

import pytest

from tests.support.nodes import LocalServer
from waypost.model._limits import TREE_KEYS_MAX


def step(verb: str, key: str, value: bytes | None = None, **fields: object) -> dict[str, Any]:
    encoded = None if value is None else base64.b64encode(value).decode()
    return {"KV": {"Verb": verb, "Key": key, "Value": encoded, **fields}}


async def transact(server: LocalServer, *steps: dict[str, Any], status: int = 200) -> Any:
    response = await server.request("/v1/txn", status, method="PUT", json=list(steps))
    assert response.headers["content-type"] == "application/json"
    return response.json()


async def test_only_get_results_include_the_value(
    server: LocalServer,
) -> None:
    done = await transact(server, step("set", "a", b"1", Flags=2**64 - 1), step("get", "a"))

    assert done["Errors"] is None
    written, read = (each["KV"] for each in done["Results"])
    index = server.registry.unfiltered.revision
    assert written == {
        "LockIndex": 0,
        "Key": "a",
        "Flags": 2**64 - 1,
        "Value": None,
        "CreateIndex": index,
        "ModifyIndex": index,
    }
    assert read == {**written, "Value": base64.b64encode(b"1").decode()}


async def test_failed_transaction_lists_errors_and_changes_nothing(server: LocalServer) -> None:
    await transact(server, step("set", "a", b"1"))
    index = server.registry.unfiltered.revision

    failed = await transact(
        server,
        step("set", "new", b"x"),
        step("cas", "a", b"2", Index=index + 9),
        step("get", "none"),
        step("check-not-exists", "a"),
        step("check-index", "a", Index=index + 9),
        step("check-index", "none", Index=1),
        step("check-session", "a", Session="s"),
        step("check-session", "none", Session="s"),
        step("delete-cas", "a", Index=index + 9),
        step("lock", "a", b"", Session="missing"),
        step("unlock", "a", b"", Session="missing"),
        status=409,
    )

    assert failed["Results"] is None
    assert failed["Errors"] == [
        {"OpIndex": 1, "What": 'failed to set key "a", index is stale'},
        {"OpIndex": 2, "What": 'key "none" doesn\'t exist'},
        {"OpIndex": 3, "What": 'key "a" exists'},
        {
            "OpIndex": 4,
            "What": f'failed index check for key "a", current modify index {index} != {index + 9}',
        },
        {"OpIndex": 5, "What": 'failed to check index, key "none" doesn\'t exist'},
        {
            "OpIndex": 6,
            "What": 'failed session check for key "a", current session "" != "s"',
        },
        {"OpIndex": 7, "What": 'failed to check session, key "none" doesn\'t exist'},
        {"OpIndex": 8, "What": 'failed to delete key "a", index is stale'},
        {"OpIndex": 9, "What": 'invalid session "missing"'},
        {
            "OpIndex": 10,
            "What": 'failed to unlock key "a", lock isn\'t held, or is held by another session',
        },
    ]
    assert (await server.request("/v1/kv/?keys")).json() == ["a"]


async def test_every_kv_verb_is_applied(server: LocalServer) -> None:
    session = (await server.request("/v1/session/create", method="PUT")).json()["ID"]
    await transact(
        server,
        *[step("set", key, b"v") for key in ("t/1", "t/2", "d", "e", "c", "tree/1", "tree/2")],
    )
    index = server.registry.unfiltered.revision

    done = await transact(
        server,
        step("check-index", "c", Index=index),
        step("check-not-exists", "none"),
        step("cas", "c", b"w", Index=index),
        step("cas", "fresh", b"f", Index=0),
        step("lock", "lock", b"l", Session=session),
        step("check-session", "lock", Session=session),
        step("unlock", "lock", b"u", Session=session),
        step("delete", "d"),
        step("delete-cas", "e", Index=index),
        step("delete-tree", "tree/"),
        step("get-tree", "t/"),
        step("get-or-empty", "none"),
    )

    assert [(each["KV"]["Key"], each["KV"]["Value"]) for each in done["Results"]] == [
        ("c", None),
        ("c", None),
        ("fresh", None),
        ("lock", None),
        ("lock", None),
        ("lock", None),
        ("t/1", "dg=="),
        ("t/2", "dg=="),
        ("none", None),
    ]
    assert done["Results"][3]["KV"]["Session"] == session
    assert "Session" not in done["Results"][5]["KV"]
    assert (await server.request("/v1/kv/?keys")).json() == ["c", "fresh", "lock", "t/1", "t/2"]


async def test_read_only_transaction_writes_nothing(server: LocalServer) -> None:
    await transact(server, step("set", "a", b"1"))
    revision = server.registry.unfiltered.revision

    response = await server.request("/v1/txn?consistent", method="PUT", json=[step("get", "a")])

    assert response.json()["Results"][0]["KV"]["Value"] == "MQ=="
    assert response.headers["x-consul-knownleader"] == "true"
    assert server.registry.unfiltered.revision == revision
    failed = await transact(server, step("get", "none"), status=409)
    assert failed["Errors"] == [{"OpIndex": 0, "What": 'key "none" doesn\'t exist'}]


async def test_transaction_wakes_blocking_queries(server: LocalServer) -> None:
    await transact(server, step("set", "a", b"1"))
    index = server.registry.unfiltered.revision

    await transact(server, step("set", "b", b"1"), step("delete", "a"))

    response = await server.request(f"/v1/kv/a?index={index}&wait=10m", 404)
    assert int(response.headers["x-consul-index"]) > index


async def test_lock_fails_while_held_or_during_the_lock_delay(server: LocalServer) -> None:
    one = (await server.request("/v1/session/create", method="PUT")).json()["ID"]
    two = (await server.request("/v1/session/create", method="PUT")).json()["ID"]
    await transact(server, step("lock", "k", b"", Session=one))
    held = await transact(server, step("lock", "k", b"", Session=two), status=409)
    assert held["Errors"][0]["What"] == 'failed to lock key "k", lock is already held'

    await server.request(f"/v1/session/destroy/{one}", method="PUT")

    failed = await transact(server, step("lock", "k", b"", Session=two), status=409)
    assert failed["Errors"][0]["What"] == 'failed to lock key "k" due to lock delay'


@pytest.mark.slow
async def test_invalid_transaction_is_rejected_as_a_whole(server: LocalServer) -> None:
    async def refused(steps: object, status: int) -> str:
        return (await server.request("/v1/txn", status, method="PUT", json=steps)).text

    many = [step("set", f"k{number}", b"") for number in range(129)]
    assert "(129 > 128)" in await refused(many, 413)
    assert "too large" in await refused([step("set", "k", bytes(512 * 1024 + 1))], 413)
    assert "decode value" in await refused([{"KV": {"Verb": "set", "Key": "k", "Value": "*"}}], 400)
    assert "Failed to parse body" in await refused({"KV": {}}, 400)
    for wrong, message in (
        (step("set", "", b""), "Must provide key"),
        (step("steal", "k"), 'unknown KV verb "steal"'),
        (step("lock", "k", b""), "missing session"),
        (step("set", "k", b"", Flags=2**64), "Index and Flags must be unsigned 64-bit integers."),
        (step("cas", "k", b"", Index=-1), "Index and Flags must be unsigned 64-bit integers."),
    ):
        failed = await transact(server, step("set", "k", b""), wrong, status=409)
        assert failed["Errors"] == [{"OpIndex": 1, "What": message}]
    assert (await server.request("/v1/kv/?keys")).json() == []


@pytest.mark.parametrize("verb", ["get-tree", "delete-tree"])
async def test_prefix_operations_cover_a_limited_number_of_keys(
    server: LocalServer, verb: str
) -> None:
    await transact(server, *(step("set", f"a/{number}") for number in range(100)))
    steps = [step(verb, "a/")] * (TREE_KEYS_MAX // 100 + 1)

    response = await server.request("/v1/txn", 400, method="PUT", json=steps)

    assert "?recurse" in response.text
