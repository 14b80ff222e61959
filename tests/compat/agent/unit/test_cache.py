"""Tests for the bounds and the file of an agent's cache."""

import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.compat.agent.unit.faults import fill_disk
from waypost._compat.agent import cache
from waypost._compat.agent.cache import DNS_TOKEN_KEY, FILE, Cache, Entry
from waypost._server.pki import private_files
from waypost._server.tenants import account_at

pytestmark = pytest.mark.slow


def entry(owner: bytes, subject: bytes, **fields: Any) -> Entry:
    fields.setdefault("account", owner.decode())
    return Entry(token_key=owner, subject=subject, body=b"[]", cluster="c", revision=1, **fields)


def test_flood_displaces_only_its_own_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    stored = Cache(None)
    stored.put(entry(b"modest", b"web"))
    stored.put(entry(b"greedy", b"web"))
    for number in range(100):
        stored.put(entry(b"greedy", b"%d" % number, is_minor=True))

    assert sum(each.size for each in stored) <= 10_000
    assert [each.token_key for each in stored if each.subject == b"web"] == [b"modest", b"greedy"]


def test_tokens_and_subjects_of_one_tenant_share_its_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    stored = Cache(None)
    for name in (b"web", b"db", b"mail"):
        stored.put(entry(b"modest", name))
    for number in range(100):
        stored.put(entry(b"token %d" % number, b"web", account=f"job-{number}@ci"))

    assert len(stored.entries_for(b"modest")) == 3


@pytest.mark.parametrize(
    "flood", [{"is_disposable": True}, {"is_minor": True}, {"token_key": b"http"}]
)
@pytest.mark.parametrize("addresses", [1, 100])
def test_clients_without_a_token_cannot_displace_dns_answers(
    monkeypatch: pytest.MonkeyPatch, flood: dict[str, Any], addresses: int
) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    stored, names = Cache(None), [b"service %d" % number for number in range(7)]
    for name in names:
        stored.put(entry(DNS_TOKEN_KEY, name, account=account_at("127.0.0.1")))
    for number in range(100):
        account = account_at(f"127.0.0.{1 + number % addresses}")
        stored.put(replace(entry(DNS_TOKEN_KEY, b"%d" % number, account=account), **flood))

    assert [each.subject for each in stored][:7] == names


def test_unknown_names_do_not_displace_the_largest_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    stored, names = Cache(None), [b"service %d" % number for number in range(7)]
    for name in names:
        stored.put(entry(DNS_TOKEN_KEY, name, account="web"))
    for number in range(100):
        stored.put(
            entry(DNS_TOKEN_KEY, b"%d" % number, account=account_at("::1"), is_disposable=True)
        )

    assert [each.subject for each in stored][:7] == names


def test_earlier_tokens_do_not_displace_current_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    stored, long_ago_s = Cache(None), time.monotonic() - 2 * cache.ABANDONED_S
    for name in (b"web", b"db"):
        stored.put(entry(DNS_TOKEN_KEY, name, request=name, used_s=long_ago_s))
    for number in range(20):
        stored.put(entry(b"token %d" % number, b"web", request=b"web", used_s=long_ago_s))

    assert [each.subject for each in stored if each.token_key == DNS_TOKEN_KEY] == [b"web", b"db"]


def test_large_entry_examines_each_old_entry_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 110_000)
    stored, long_ago_s = Cache(None), time.monotonic() - 2 * cache.ABANDONED_S
    for number in range(100):
        stored.put(entry(DNS_TOKEN_KEY, b"%d" % number, request=b"web", used_s=long_ago_s))
    monkeypatch.setattr(stored, "can_refresh", can_refresh := Mock(return_value=True))

    stored.put(replace(entry(b"other", b"large"), body=bytes(50_000)))

    assert len(stored) < 60
    assert can_refresh.call_count == 100


def test_token_is_forgotten_with_its_last_entry() -> None:
    stored = Cache(None)
    stored.put(entry(b"owner", b"web"))
    stored.tokens[b"owner"] = "secret"

    stored.drop((b"owner", b"web"))
    assert not stored.tokens


async def test_damaged_file_is_ignored(tmp_path: Path) -> None:
    stored, file = Cache(tmp_path), tmp_path / FILE
    stored.put(entry(b"owner", b"web"))
    await stored.save()
    whole = file.read_bytes()
    (tmp_path / f"{FILE}.0123abcd").write_bytes(whole[:9])

    assert [each.key for each in Cache(tmp_path)] == [(b"owner", b"web")]
    assert list(tmp_path.iterdir()) == [file]
    for damaged in (b"", whole[:-1], whole.replace(b"web", b"wex")):
        file.write_bytes(damaged)
        assert not list(Cache(tmp_path))


async def test_full_disk_keeps_the_old_file_until_a_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = Cache(tmp_path)
    stored.put(entry(b"owner", b"web"))
    await stored.save()
    monkeypatch.setattr(private_files, "write_at", fill_disk)

    stored.put(entry(b"owner", b"db"))
    await stored.save(is_last=True)
    assert len(list(Cache(tmp_path))) == 1
    stored.revoke(stored.entries_for(b"owner")[:1])
    await stored.save()
    assert not (tmp_path / FILE).exists()


async def test_confirmation_by_a_restored_registry_is_saved(tmp_path: Path) -> None:
    stored = Cache(tmp_path)
    for cluster in ("old", "new"):
        stored.put(replace(entry(b"owner", b"web"), cluster=cluster))
        await stored.save(is_last=True)

    assert [each.cluster for each in Cache(tmp_path)] == ["new"]


async def test_failed_save_is_repeated(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    stored = Cache(tmp_path / "data")
    (tmp_path / "data").touch()
    stored.put(entry(b"owner", b"web"))
    await stored.save()
    assert "cannot save its cache" in caplog.text

    (tmp_path / "data").unlink()
    await stored.save(is_last=True)
    assert len(list(Cache(tmp_path / "data"))) == 1
