"""Tests for the commands that manage invites and node keys."""

import pytest

from waypost._base.protocol.native.commands import (
    AdmitNode,
    Command,
    DismissNode,
    LogBatch,
    PutInvite,
    RotateSecret,
    Secure,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog

pytestmark = pytest.mark.slow


def succeeds(catalog: Catalog, at_ms: int, command: Command) -> bool:
    return apply_entry(catalog, catalog.revision + 1, LogBatch(at_ms, [[command]])).outcomes == [
        [0]
    ]


def test_invite_admits_one_key_until_it_expires() -> None:
    catalog, admit = Catalog(), AdmitNode(b"key", "b", invite=b"i")
    assert succeeds(catalog, 0, PutInvite(b"i", "", 100))
    assert succeeds(catalog, 1, admit)
    catalog = load(dump(catalog))

    assert not succeeds(catalog, 2, AdmitNode(b"another", "b", invite=b"i"))
    assert succeeds(catalog, 99, admit)
    assert not succeeds(catalog, 100, admit)


def test_dismissed_key_is_not_admitted_again() -> None:
    catalog = Catalog()
    assert succeeds(catalog, 0, DismissNode(b"key", "b", 2))

    assert not succeeds(load(dump(catalog)), 1, AdmitNode(b"key", "c", 7))


def test_only_the_first_concurrent_secret_change_wins() -> None:
    catalog = Catalog()
    assert [succeeds(catalog, 0, Secure(each)) for each in "ab"] == [True, False]
    assert [succeeds(catalog, 0, RotateSecret(each, "a", (), 1)) for each in "cd"] == [True, False]
