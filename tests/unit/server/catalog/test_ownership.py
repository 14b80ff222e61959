"""The ownership table stays consistent with the catalog under arbitrary writes."""

from collections.abc import Callable
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import Feed
from tests.unit.server.catalog.owners import checks, ids, registrations, with_identities, write
from waypost._base.protocol.access.identities import OPERATOR, Grants, Quota
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native.commands import (
    ActFor,
    Attach,
    ClientCommand,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropKey,
    DropNode,
    KeyCommand,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    PutCheck,
    PutIdentity,
    PutKey,
    PutNode,
    Refused,
    Register,
    RegisterChecked,
    RevokeIdentity,
    Transact,
)
from waypost._server.catalog import quotas
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import KEY, LOCK_SESSION, SESSION
from waypost.model import Instance

puts = st.builds(
    PutKey,
    ids,
    st.sampled_from([b"", bytes(5_000)]),
    st.just(0),
    st.sampled_from([-1, 0]),
    st.just(""),
    st.just(""),
)
commands = st.one_of(
    registrations,
    st.builds(RegisterChecked, registrations, st.tuples(checks)),
    st.builds(lambda id_, check: PutCheck("s", id_, "", check), ids, checks),
    puts,
    st.builds(Transact, st.lists(puts, max_size=2)),
    ids.flatmap(
        lambda id_: st.sampled_from(
            [
                Deregister("s", id_),
                DropCheck("s", id_, "", "x"),
                Transact([OnService("delete", "n", (id_,))]),
                Attach(id_, "n", 1, 1),
                Detach(id_),
                DropKey(id_),
                DropKey("", True),
                OpenLockSession(id_, "", "n", 0, "delete", 0),
                CloseLockSession(id_),
            ]
        )
    ),
)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from("ab"), st.lists(commands, min_size=1, max_size=3)), min_size=10
    )
)
def test_owners_stay_consistent_and_within_quota(
    writes: list[tuple[str, list[Command]]],
) -> None:
    catalog, restored = with_identities(), with_identities()
    for name, part in writes:
        restored = load(dump(restored))
        assert write(catalog, name, *part) == write(restored, name, *part)
        assert set(catalog.owners.owned) == {
            *(("s", id_) for id_ in catalog.service("s") or ()),
            *((KEY, pair.key) for pair in catalog.keys.under("")),
            *((SESSION, session.id) for session in catalog.sessions),
            *((LOCK_SESSION, each.id) for each in catalog.lock_sessions.all()),
        }
        totals = [catalog.owners.total_of(each) for each in "ab"]
        assert sum(total.checks for total in totals) == catalog.checks.count
        assert all(t.instances <= 2 and t.checks <= 2 and t.bytes <= 12_000 for t in totals)
    assert digest(catalog) == digest(restored)

    write(catalog, OPERATOR, RevokeIdentity("a"), RevokeIdentity("b"))
    assert not catalog.services.instance_count
    assert not catalog.lock_sessions.all()


def test_tenant_at_its_byte_limit_can_restart_a_provider_on_another_port() -> None:
    catalog = with_identities()
    write(catalog, "a", Register(Instance("s", "x", "h", 80)))
    full = Quota(instances=1, checks=0, bytes=catalog.owners.total_of("a").bytes)
    restarted = Instance("s", "x", "h", 50_000, incarnation=1_000_000)

    assert write(catalog, "a", Register(restarted), quota=full) == [1_000_000]
    (refused,) = write(catalog, "a", Register(Instance("s", "x", "hh", 80)), quota=full)
    assert isinstance(refused, Refused)


def test_admins_update_keeps_the_owner() -> None:
    catalog = with_identities()
    write(catalog, "a", Register(Instance("s", "x", "h", 1)))
    write(catalog, "b", Register(Instance("s", "x", "h", 1, zone="corrected")), quota=None)

    assert write(catalog, OPERATOR, RevokeIdentity("b"), RevokeIdentity("a")) == [0, 1]


@pytest.mark.parametrize(
    "command",
    [
        RegisterChecked(Register(Instance("s", "x", "h", 1)), (Check("a", "ttl"),)),
        PutKey("\N{GRINNING FACE}" * 1_024, b""),
        Attach("x" * 4_096, "n", 1_000, 1_000),
    ],
)
def test_check_output_keys_and_session_ids_count_in_bytes(command: Command) -> None:
    feed = Feed()
    feed.one(PutIdentity("pay", Grants(), b"hash"))
    generation = feed.catalog.identities.by_name["pay"].generation

    (outcome,) = feed.apply(ActFor("pay", generation, quota=Quota(9, 9, 4_096)), command)

    assert isinstance(outcome, Refused)
    assert "bytes" in outcome.message


@pytest.mark.parametrize(
    "command_for",
    [
        lambda name: PutNode(NodeEntry(name)),
        lambda name: PutCheck("", "", name, Check("c", "ttl")),
        lambda name: Transact([OnNode("set", NodeEntry(name))]),
        lambda name: Transact([OnCheck("set", name, Check("c"), is_server=True)]),
        lambda name: Transact(
            [
                OnService(
                    "set", name, (name,), Instance("s", name, "h", 1, node=name), is_server=True
                )
            ]
        ),
    ],
)
def test_nodes_and_transactions_count_until_they_are_removed(
    command_for: Callable[[str], Command],
) -> None:
    catalog = with_identities()

    outcomes = [write(catalog, "a", command_for(f"n{number}"))[0] for number in range(30)]

    assert not isinstance(outcomes[0], Refused)
    assert isinstance(outcomes[-1], Refused)
    assert digest(load(dump(catalog))) == digest(catalog)
    for number in range(30):
        write(catalog, "b", Deregister("s", f"n{number}"), DropNode(f"n{number}"))
    assert not catalog.owners.owned


def test_every_client_command_is_charged_or_known_to_be_free() -> None:
    """``_charges`` treats an unknown command as free, so a tenant could fill its table."""
    charged = {"Register", "RegisterChecked", "Override", "SetRouting", "PutKey", "OpenLockSession"}
    charged |= {"PutCheck", "DropCheck", "PutNode", "DrainHost"}
    # These remove data, replace a bounded field, or write to a buffer of fixed size.
    free = {"Deregister", "DropKey", "DropNode", "CloseLockSession"}
    free |= {"SetHealth", "ReportCheck", "FireEvent"}
    free |= {"RecordRun"}  # The declaration of the worker or the job pays for its runs.

    names = {command.__name__ for command in get_args(ClientCommand | KeyCommand)}

    assert names == charged | free, "Charge the new command in catalog/quotas.py, and list it."


def with_tenants(*names: str) -> Catalog:
    catalog = Catalog()
    write(catalog, OPERATOR, *(PutIdentity(name, Grants(), name.encode()) for name in names))
    return catalog


def accepted(catalog: Catalog, name: str, make: Callable[[str], Command], quota: Quota) -> int:
    outcomes = write(catalog, name, *(make(f"{name}{n}") for n in range(20)), quota=quota)
    return sum(not isinstance(each, Refused) for each in outcomes)


def plain(id_: str) -> Register:
    return Register(Instance("s", id_, "h", 1))


def checked(id_: str) -> Command:
    return RegisterChecked(plain(id_), (Check("c", "ttl"),))


@pytest.mark.parametrize(
    ("make", "quota"),
    [
        (plain, Quota(8, 99, 10**6)),
        (checked, Quota(99, 8, 10**6)),
        (lambda id_: PutKey(id_.ljust(88), bytes(400)), Quota(99, 99, 9_000)),
    ],
    ids=["instances", "checks", "bytes"],
)
def test_subjects_share_the_quota_of_their_rule(
    make: Callable[[str], Command], quota: Quota
) -> None:
    names = [f"{name}@guest" for name in "abcde"]
    catalog, counts = with_tenants(*names, "web"), list[int]()
    for name in names:
        catalog = load(dump(catalog))
        counts.append(accepted(catalog, name, make, quota))

    assert counts == [4, 2, 1, 1, 0]
    assert accepted(catalog, "web", make, quota) >= 8
    write(catalog, OPERATOR, RevokeIdentity("a@guest"))
    assert accepted(catalog, "e@guest", make, quota) == 2


def test_refusal_names_the_subject_or_the_rule() -> None:
    catalog = with_tenants("a@guest", "b@guest")
    _, of_subject = write(catalog, "a@guest", plain("1"), plain("2"))
    _, of_rule, takeover = write(catalog, "b@guest", plain("3"), plain("4"), plain("1"))

    assert "The identity 'a@guest' has 1 instances" in str(of_subject)
    assert "The trust rule 'guest' has 2 instances" in str(of_rule)
    assert not isinstance(takeover, Refused)


def test_nodes_count_toward_the_share_of_a_subject() -> None:
    catalog, quota = with_tenants("a@fleet", "b@fleet"), Quota(0, 0, 8_000)
    counts = [
        accepted(catalog, name, lambda id_: PutNode(NodeEntry(id_)), quota)
        for name in ("a@fleet", "b@fleet")
    ]
    assert counts == [8, 4]


@pytest.mark.parametrize(
    ("limit", "make"),
    [
        ("CHECKS_MAX", checked),
        ("LOCK_SESSIONS_MAX", lambda id_: OpenLockSession(id_, "", "n", 0, "delete", 0)),
        ("NODES_MAX", lambda id_: PutNode(NodeEntry(id_))),
    ],
)
def test_tenants_share_the_limits_of_the_registry(
    limit: str, make: Callable[[str], Command], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, limit, 16)
    catalog, counts = with_tenants("a@guest", "b@guest", "web"), list[int]()
    for name in ("a@guest", "b@guest", "web"):
        catalog = load(dump(catalog))
        counts.append(accepted(catalog, name, make, Quota(99, 99, 10**6)))

    assert counts == [8, 0, 4]


def test_identity_that_owns_nothing_leaves_no_totals() -> None:
    catalog = with_tenants("a@guest")
    write(catalog, "a@guest", plain("1"), PutKey("k", b""))
    write(catalog, "a@guest", Deregister("s", "1"), DropKey("k"))

    assert not any(getattr(catalog.owners, name) for name in catalog.owners.__slots__)
