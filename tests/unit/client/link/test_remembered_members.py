"""The members of a registry outlast a process, and are used for no other registry."""

from pathlib import Path

import pytest

from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    parse_connection_string,
)
from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.failover import NodeFailover
from waypost._client.link.remembered_members import (
    FORMER_MAX,
    former_members,
    known_addresses,
    remember_members,
)
from waypost._client.machine_tokens import with_members
from waypost.errors import Unavailable

A, B, C, D = (Address(f"127.0.0.{number}", 1) for number in range(1, 5))
FINGERPRINT = "f" * 32


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CACHE_DIRECTORY", str(tmp_path))


def registry(*addresses: Address, fingerprint: str = FINGERPRINT) -> ConnectionString:
    return ConnectionString(addresses=addresses, fingerprint=fingerprint)


def test_members_outlast_a_renewal_of_the_connection_string() -> None:
    remember_members(registry(A), [A, B])
    remember_members(registry(A), [C])

    assert known_addresses(registry(A)) == [A, C, B]
    assert known_addresses(registry(B)) == [B, C, A]


@pytest.mark.parametrize(
    "other", [registry(A, fingerprint="e" * 32), registry(A, fingerprint=""), registry(D)]
)
def test_another_registry_gets_no_members(other: ConnectionString) -> None:
    remember_members(registry(A), [A, B])
    assert known_addresses(other) == list(other.addresses)


def test_nothing_is_stored_without_a_fingerprint(tmp_path: Path) -> None:
    remember_members(registry(A, fingerprint=""), [A, B])
    assert not list(tmp_path.glob("members-*"))


def test_damaged_file_is_ignored_and_replaced(tmp_path: Path) -> None:
    remember_members(registry(A), [A, B])
    (path,) = tmp_path.glob("members-*")
    path.write_bytes(b"\xff")
    assert known_addresses(registry(A)) == [A]

    remember_members(registry(A), [A, C])
    assert known_addresses(registry(A)) == [A, C]


def test_former_members_are_limited_and_tried_last() -> None:
    for port in range(2, 30):
        remember_members(registry(A), [Address("127.0.0.1", port)])
    remember_members(registry(A), [A])
    remember_members(registry(A), [B])

    failover = NodeFailover([A], lambda: 0.5)
    failover.recall(known_addresses(registry(A)), former_members(registry(A)))

    assert failover.addresses[:2] == [B, A]
    assert len(failover.addresses) == 1 + FORMER_MAX


async def test_remembered_address_is_never_used_in_plaintext() -> None:
    origin = ClientOrigin(registry(A, fingerprint=""))
    with pytest.raises(Unavailable, match="needs a fingerprint"):
        await open_connection(B, 1, origin, is_remembered=True)


def test_token_of_a_machine_gains_members_only_with_a_fingerprint() -> None:
    plain = f"{'0123456789abcdef' * 4}@{A}"
    assert with_members(plain, [str(B)]) == plain

    extended = with_members(f"{plain}#{FINGERPRINT}", [str(A), str(B)])
    assert extended == f"{plain},{B}#{FINGERPRINT}"
    assert parse_connection_string(extended).addresses == (A, B)
