"""Histories of keys and locks with fixed seeds. ``make prove`` tries new ones."""

import pytest
from msgspec.structs import replace

import waypost
from tests.virtual import search
from tests.virtual.histories import Fault, Setup, Step
from waypost._client.keys import lock_attempt
from waypost._server.catalog.keys import lock_sessions
from waypost._server.catalog.state import Catalog


def broken_rules(monkeypatch: pytest.MonkeyPatch, step: Step) -> set[str]:
    monkeypatch.setattr("tests.virtual.histories.generate", lambda _: (Setup("raft"), [step]))
    return {each.rule for each in search.run(0, kind="keys").findings}


@pytest.mark.parametrize(
    ("seed", "engine", "event"),
    [(0, "raft", "revocations"), (13, "paxos", "forced_ends"), (5, "etcd", "forced_ends")],
)
def test_generated_history_keeps_the_promises(seed: int, engine: str, event: str) -> None:
    result = search.run(seed, kind="keys")

    assert not result.findings, result.report()
    least = dict.fromkeys((engine, event, "losses", "restores"), 1)
    least |= {"acquisitions": 10, "swaps": 50, "conflicts": 5}
    assert all(result.counts[name] >= count for name, count in least.items()), result.counts


def test_holder_without_its_deadline_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_attempt, "LOST_PART", 1000)
    monkeypatch.setattr(lock_attempt, "STOP_PART", 0)
    step = Step(1, (Fault("cut off", "the holder", "all nodes"),), "", 16)

    assert "two holders" in broken_rules(monkeypatch, step)


def test_holder_without_time_to_stop_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_attempt, "LOST_PART", 0.95)
    step = Step(1, (Fault("cut off", "the holder", "all nodes"),), "", 16)

    assert broken_rules(monkeypatch, step) == {"no time to stop"}


def test_token_from_lock_index_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    pass_on = lock_sessions._pass_on

    def count_like_consul(catalog: Catalog, key: str) -> None:
        before = catalog.keys.find(key)
        pass_on(catalog, key)
        if (after := catalog.keys.find(key)) != before:
            catalog.keys.put(replace(after, lock_index=before.lock_index + 1 if before else 1))

    monkeypatch.setattr(lock_sessions, "_pass_on", count_like_consul)

    assert broken_rules(monkeypatch, Step(1, (), "delete the key", 2)) == {"token did not rise"}


def test_put_that_ignores_its_revision_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    put_key = waypost.Registry.put_key
    monkeypatch.setattr(waypost.Registry, "put_key", lambda *args, **_: put_key(*args))

    assert broken_rules(monkeypatch, Step(1, (), "", 10)) == {"not linearizable"}
