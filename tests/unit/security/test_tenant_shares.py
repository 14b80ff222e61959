"""A tenant gains nothing from more subjects or addresses, and leaves room for other tenants."""

import contextlib
from collections.abc import Callable, Iterable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer
from tests.support.secured import allow, bearer, subject
from tests.support.waiting import wait_until
from tests.unit.server.catalog.feed import Feed
from waypost._server.api.dns.forwarder import AT_ONCE_MAX, Forwarder
from waypost._server.features.access import refused_logins
from waypost._server.registry.auth import limits, seen_clients
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import UNFINISHED, Ledger, Limits, Usage
from waypost._server.registry.auth.unread import UNREAD_BYTES_MAX
from waypost._server.registry.writes.admission import Admission
from waypost._server.transport.fd_limits import Files
from waypost.errors import Overloaded

pytestmark = pytest.mark.slow

SUBJECTS = [f"s{number}@guest" for number in range(100)]
Take = Callable[[Usage], object]


def fill(usage: Usage, take: Take) -> tuple[int, str]:
    """Return how often ``take`` succeeds, and the message with which it then fails."""
    for count in range(100_000):
        try:
            take(usage)
        except Overloaded as error:
            return count, error.message
    pytest.fail("There is no limit.")


def usages(accounts: Iterable[str], ledger: Ledger | None = None) -> list[Usage]:
    ledger = ledger or Ledger(lambda: 0)
    return [Usage(account, Limits(writes=100_000), ledger) for account in accounts]


def write(usage: Usage) -> None:
    usage.writes.begin(1_000, 1)
    usage.writes.end(1_000, 1)


@pytest.mark.parametrize(
    ("take", "total"),
    [
        (lambda usage: usage.take("watches", 64), 64),
        (lambda usage: usage.take("event streams", 64, is_node_wide=True), 32),
        (lambda usage: usage.take_lock(1 << 18), 63),
        (lambda usage: usage.writes.begin(128, 1), 64),
        (lambda usage: usage.writes.begin(1, 1 << 17), 64),
        (write, 100),
    ],
    ids=["per tenant", "shared", "locked keys", "pending writes", "pending bytes", "write rate"],
)
def test_subjects_share_the_limit_of_their_rule(take: Take, total: int) -> None:
    *guests, other = usages([*SUBJECTS, "web"])
    taken = [fill(guest, take)[0] for guest in guests]

    assert sum(taken) == total
    assert taken[0] == (total + 1) // 2
    assert fill(other, take)[0] >= total // 2


def test_error_names_the_party_that_is_at_its_limit() -> None:
    a, b, c = usages(SUBJECTS[:3])
    messages = [fill(each, lambda usage: usage.take("watches", 2))[1] for each in (a, b, c)]

    assert messages[0] == (
        "The identity 's0@guest' has reached its share of the 2 watches that the trust rule "
        "'guest' may have on this node. Retry later, or start the nodes with --limit watches=N."
    )
    assert messages[2].startswith("The trust rule 'guest' has reached its limit of 2 watches")


def test_subject_gets_a_new_share_of_the_write_rate_every_second() -> None:
    now_ns, taken = [0], list[int]()
    (usage,) = usages(["a@guest"], Ledger(lambda: now_ns[0]))
    for now_ns[0] in (0, 10**9 // 2, 10**9):
        taken.append(fill(usage, write)[0])

    assert taken == [50, 0, 50]


def test_pending_writes_of_many_tenants_do_not_overload_the_node() -> None:
    *floods, idle = usages(f"tenant-{number}" for number in range(20))
    pending = sum(100 * fill(each, lambda usage: usage.writes.begin(100, 1))[0] for each in floods)

    Admission().admit("list", pending, 0)
    idle.writes.begin(1, 1)


def test_subjects_share_the_limit_of_unread_responses() -> None:
    a, b, c, web = usages([*SUBJECTS[:3], "web"])

    def is_closed(usage: Usage, eighths: int) -> bool:
        transport = Mock()
        usage.unread.add(transport, usage.account, object(), eighths * UNREAD_BYTES_MAX // 8, 0)
        return transport.abort.called

    attempts = [(a, 4), (a, 1), (b, 3), (c, 2), (web, 4)]
    assert [is_closed(*each) for each in attempts] == [False, True, False, True, False]


def tracker_of(*, is_enforced: bool) -> ConnectionTracker:
    node = Mock()
    node.catalog.identities.is_enforced = is_enforced
    return ConnectionTracker(Limits(connections=16), Files(), lambda: 0, node)


def enter(tracker: ConnectionTracker, number: int) -> ClientInfo:
    client = tracker.enter("http", f"127.0.1.{number}")
    client.transport = Mock()
    return client


@pytest.mark.parametrize(
    "take",
    [
        ClientInfo.count_as_unauthenticated,
        lambda client: client.set_bytes(UNFINISHED, limits.UNFINISHED_BYTES_MAX // 16),
    ],
    ids=["connections", "unfinished requests"],
)
def test_newcomer_displaces_the_largest_address(take: Callable[[ClientInfo], None]) -> None:
    tracker = tracker_of(is_enforced=True)
    for number in range(160):
        client = enter(tracker, number // 16)
        try:
            take(client)
        except Overloaded:
            client.leave()
    assert 15 <= len(tracker.present) <= 16

    take(enter(tracker, 200))

    assert len(tracker.present) <= 16
    for client in list(tracker.present):
        client.leave()
    assert not tracker.displaceable


def test_each_address_of_an_open_registry_has_the_whole_limit() -> None:
    tracker = tracker_of(is_enforced=False)
    for number in range(3):
        enter(tracker, number).set_bytes(UNFINISHED, limits.UNFINISHED_BYTES_MAX)

    with pytest.raises(Overloaded, match=r"The address 127\.0\.1\.0 has reached its limit"):
        enter(tracker, 0).set_bytes(UNFINISHED, 1)


async def test_tenant_leaves_file_descriptors_and_http_connections(server: LocalServer) -> None:
    tracker = server.registry.connection_tracker
    tokens = [await allow(server, name) for name in "abc"]
    await wait_until(lambda: not tracker.present, "the admin's connections have closed")
    tracker._ledger.resources.clear()
    tracker.files.max, tracker.capacities["http"] = 73, 8

    def connections(token: str, protocol: str) -> int:
        count = 0
        with contextlib.suppress(Overloaded):
            while True:
                tracker.enter(protocol, "127.0.0.1").authenticate_and_count(token)
                count += 1
        return count

    assert [connections(token, "http") for token in tokens] == [4, 2, 1]
    assert [connections(token, "native") for token in tokens] == [27, 14, 8]


def test_one_address_leaves_forwarded_dns_queries_for_others() -> None:
    forwarder = Forwarder([])
    releases = list(iter(lambda: forwarder.reserve("127.0.0.9"), None))

    assert len(releases) == AT_ONCE_MAX // 2
    for release in releases[:2]:
        release()
    assert forwarder.reserve("127.0.0.9")
    assert forwarder.reserve("127.0.0.10")


def test_slow_host_names_of_a_tenant_leave_forwarded_queries_at_the_same_address() -> None:
    forwarder = Forwarder([])
    for number in range(AT_ONCE_MAX):
        forwarder.reserve("127.0.0.9", f"job-{number}@ci")

    assert not forwarder.reserve("127.0.0.9", "another@ci")
    assert forwarder.reserve("127.0.0.9", "web")
    assert forwarder.reserve("127.0.0.9")


async def test_tenant_has_a_share_of_the_key_value_store(server: LocalServer) -> None:
    tokens = [await subject(server, name, keys=("*",)) for name in ("a@guest", "b@guest", "a@web")]
    server.node.settings = replace(server.node.settings, keys_bytes_max=100_000)
    responses = [
        await server.client.post(
            "/api/v1/keys",
            headers=bearer(token),
            json={"key": str(number), "value": "x" * size, "revision": 0},
        )
        for number, (token, size) in enumerate(zip(tokens, (45_000, 20_000, 20_000), strict=True))
    ]

    assert [each.is_success for each in responses] == [True, False, True]
    assert "The trust rule 'guest' has 44 KiB of keys" in responses[1].text


def test_clients_of_one_tenant_hide_none_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seen_clients, "_RECENT_MAX", 16)
    clients = seen_clients.SeenClients(Mock(), [], lambda: 1)
    for name in ("early", *SUBJECTS, "late"):
        client = Mock()
        client.principal.identity.configure_mock(name=name, credentials=())
        clients.remember(client)

    seen = {each.identity for each in clients.select(lambda *_: True)}
    assert {"early", "late"} < seen
    assert len(seen) <= 16


def test_departures_of_one_tenant_hide_none_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seen_clients, "_DEPARTED_MAX", 4)
    clients = seen_clients.Departures(Mock())
    for name in ("early", *SUBJECTS, "late"):
        client = Mock(client_id=name)
        client.principal.identity.name, client.principal.needs.resolved = name, ["orders"]
        clients.add(client)

    remembered = {each for tenant in clients.by_tenant.values() for each in tenant}
    assert remembered == {"early", *SUBJECTS[-2:], "late"}


def test_expired_jwts_of_one_rule_hide_none_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refused_logins, "IDENTITIES_MAX", 16)
    node = Mock(clock=lambda: 0, catalog=Feed().catalog)
    logins = refused_logins.RefusedLogins(Mock(node=node))
    for name in ("early@prod", *SUBJECTS, "late@prod"):
        logins._record(name)

    assert {"early@prod", "late@prod"} < logins._refusals.keys()
    assert len(logins._refusals) <= 16
