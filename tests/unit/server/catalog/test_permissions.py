"""Check every command and every request against every kind of grant."""

import re
from typing import Any, get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.advice import followed
from tests.support.frame_kinds import REQUEST_KINDS
from tests.unit.server.catalog.feed import Feed
from tests.unit.server.catalog.request_grants import ANYTHING, REQUESTS
from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.identities import (
    Grants,
    Identity,
    covers,
    covers_all,
    covers_service,
    validate_grants,
)
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost._base.protocol.native.commands import (
    ActFor,
    AddCredential,
    AdmitNode,
    AllOrNothing,
    Apply,
    Attach,
    CheckKey,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DismissNode,
    DrainHost,
    DropCheck,
    DropKey,
    DropNode,
    DropTrustRule,
    EndLogin,
    Expire,
    ExpireCredentials,
    FinishRotation,
    FireEvent,
    LogBatch,
    LogIn,
    LogOut,
    MarkMissed,
    MarkRestored,
    ObtainToken,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    Operation,
    OperatorValues,
    Override,
    PurgeRevoked,
    PutApplication,
    PutCheck,
    PutIdentity,
    PutInvite,
    PutKey,
    PutNode,
    PutTrustRule,
    RaiseVersion,
    ReadKey,
    ReapCheck,
    RecordRun,
    Refused,
    Register,
    RegisterChecked,
    RemoveMachine,
    Reopen,
    ReportCheck,
    RevokeIdentity,
    RotateSecret,
    Secure,
    SetAccess,
    SetHealth,
    SetMutualTls,
    SetRouting,
    Suspect,
    Sweep,
    Transact,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._server.catalog import apply
from waypost._server.catalog.access.advice import Grant, denied
from waypost._server.catalog.access.grants import grant_for_request, may_request
from waypost._server.catalog.access.permissions import denied_lookup, denied_write, may
from waypost._server.catalog.access.session_ids import lock_session_id_of, session_of
from waypost.model import Attachment, Instance

INSTANCE = Instance("orders", "o-1", "10.0.0.1", 80)
OWN = session_of("me", "s")
LOCK_SESSION = "/" + lock_session_id_of("me", b"0123456789")
RULE = TrustRule("prod", "https://issuer", "waypost", (), Grants())
CHECK = Check("c", "ttl", ttl_ms=1_000)

COMMANDS: dict[type[Any], tuple[Any, set[str]]] = {
    Register: (Register(INSTANCE, OWN), {"register orders"}),
    RegisterChecked: (RegisterChecked(Register(INSTANCE), ()), {"register orders"}),
    Deregister: (Deregister("orders", "o-1"), {"register orders", "operate orders"}),
    SetHealth: (SetHealth("orders", "o-1", "draining"), {"register orders", "operate orders"}),
    Override: (Override("orders", "o-1", OperatorValues(0)), {"register orders", "operate orders"}),
    DrainHost: (DrainHost("h", service="orders"), {"operate orders"}),
    SetRouting: (SetRouting("orders", None), {"operate orders"}),
    SetMutualTls: (SetMutualTls("orders", False), {"operate orders"}),
    RecordRun: (RecordRun("orders", "r-1", "m1", session=OWN), {"register orders"}),
    Apply: (Apply("git", {"orders": DeclaredService()}, prunes=True), {"operate orders"}),
    PutCheck: (PutCheck("orders", "o-1", "", CHECK), {"register orders", "operate orders"}),
    DropCheck: (DropCheck("orders", "o-1", "", "c"), {"register orders", "operate orders"}),
    ReportCheck: (
        ReportCheck("orders", "o-1", "", "c", "passing"),
        {"register orders", "operate orders"},
    ),
    Attach: (Attach(OWN, "a", 1, 1), {ANYTHING}),
    Detach: (Detach(OWN), {ANYTHING}),
    PutNode: (PutNode(NodeEntry("n", "10.0.0.1")), {"operate */*", "agent n"}),
    DropNode: (DropNode("n"), {"operate */*", "agent n"}),
    RemoveMachine: (RemoveMachine("orders"), {"agent orders"}),
    FireEvent: (FireEvent("1", "/deploy"), {"operate *"}),
    PutKey: (PutKey("/ci/a", b""), {"keys ci/a"}),
    DropKey: (DropKey("/ci/a"), {"keys ci/a"}),
    ReadKey: (ReadKey("/ci/a"), {"keys ci/a", "keys_read ci/a"}),
    CheckKey: (CheckKey("/ci/a"), {"keys ci/a", "keys_read ci/a"}),
    OpenLockSession: (OpenLockSession(LOCK_SESSION, "", "", 0, "release", 0), {"keys ci/a"}),
    CloseLockSession: (CloseLockSession(LOCK_SESSION), {"keys ci/a"}),
    Transact: (Transact([PutKey("/ci/a", b""), ReadKey("/ci/a")]), {"keys ci/a"}),
    OnNode: (OnNode("set", NodeEntry("n", "10.0.0.1")), {"operate */*"}),
    OnService: (OnService("set", "n", ("o-1",), INSTANCE), {"operate */*"}),
    OnCheck: (OnCheck("set", "n", CHECK), {"operate */*"}),
    # Only nodes write these commands.
    Suspect: (Suspect(OWN, Attachment(1)), set()),
    Expire: (Expire(OWN, Attachment(1)), set()),
    Sweep: (Sweep(), set()),
    ReapCheck: (ReapCheck("orders", "o-1", "c", 1), set()),
    ExpireCredentials: (ExpireCredentials(), set()),
    LogOut: (LogOut("ann", 1, 1), set()),
    ActFor: (ActFor("ann", 1), set()),
    # Only admins manage access.
    PutIdentity: (PutIdentity("me", Grants(admin=True), b""), set()),
    AddCredential: (AddCredential("ann", b"", 0), set()),
    ObtainToken: (ObtainToken("api", b"", "m1"), set()),  # See test_holders.py for the grant.
    PutApplication: (PutApplication(ApplicationRecord(source="shop"), 0), set()),
    RevokeIdentity: (RevokeIdentity("ann"), set()),
    PutTrustRule: (PutTrustRule(RULE), set()),
    DropTrustRule: (DropTrustRule("prod"), set()),
    PurgeRevoked: (PurgeRevoked(), set()),
    LogIn: (LogIn("me", "me", RULE, Grants(), b"", 1, ""), set()),
    EndLogin: (EndLogin("ann", b""), set()),
    SetAccess: (SetAccess(False), set()),
    MarkMissed: (MarkMissed("shop", "backup", "m1", 1), set()),
    MarkRestored: (MarkRestored("id"), set()),
    AllOrNothing: (AllOrNothing(0), {ANYTHING}),
    RaiseVersion: (RaiseVersion(1), set()),
    Secure: (Secure("f"), set()),
    Reopen: (Reopen(), set()),
    RotateSecret: (RotateSecret("g", "f", (), 1), set()),
    FinishRotation: (FinishRotation(), set()),
    PutInvite: (PutInvite(b"i", "", 1), set()),
    AdmitNode: (AdmitNode(b"k", "b"), set()),
    DismissNode: (DismissNode(b"k", "b", 1), set()),
}
"""A sample of each command, and the grants that each suffice to run it."""

GRANTS = [
    *(
        f"{permission} {service}"
        for permission in ("register", "resolve", "operate", "agent")
        for service in ("orders", "pay")
    ),
    *(f"{permission} {key}" for permission in ("keys", "keys_read") for key in ("ci/a", "ci/b")),
]


def identity(*grants: str, name: str = "me") -> Identity:
    by_permission: dict[str, tuple[str, ...]] = {}
    for grant in grants:
        permission, _, pattern = grant.partition(" ")
        by_permission[permission] = (*by_permission.get(permission, ()), pattern)
    return Identity(name, Grants(**by_permission), 1)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "kind", [*get_args(Command), *get_args(Operation)], ids=lambda k: k.__name__
)
def test_command_needs_its_grant_or_an_admin(kind: type[Any]) -> None:
    command, enough = COMMANDS[kind]

    assert may(Identity("ann", Grants(admin=True), 1), command)
    assert may(identity(), command) == (ANYTHING in enough)
    assert may(Identity("me", Grants(viewer=True), 1), command) == (ANYTHING in enough)
    for grant in GRANTS:
        is_enough = ANYTHING in enough or grant in enough
        if kind in (OpenLockSession, CloseLockSession):
            is_enough = grant.startswith("keys ")
        assert may(identity(grant), command) == is_enough, grant
    for grant in enough - {ANYTHING}:
        permission = grant.partition(" ")[0]
        assert may(identity(grant), command)
        assert may(identity(f"{permission} *", f"{permission} */*"), command)


def test_command_without_a_rule_needs_a_token_once_an_admin_exists(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Unlisted(msgspec.Struct):
        pass

    feed = Feed()
    monkeypatch.setitem(apply.COMMANDS, Unlisted, lambda *_: 0)
    parts: Any = [[Unlisted()], [Register(INSTANCE)]]
    assert apply.apply_entry(feed.catalog, 1, LogBatch(1, parts)).outcomes[0] == [0]

    feed.one(PutIdentity("ann", Grants(admin=True), b"ann"))

    [refused], [registered] = apply.apply_entry(feed.catalog, 3, LogBatch(1, parts)).outcomes
    assert isinstance(refused, Refused)
    assert refused.code == "denied"
    assert isinstance(registered, int)


@pytest.mark.parametrize("kind", REQUEST_KINDS)
def test_native_request_needs_its_grant_or_an_admin(kind: int) -> None:
    enough = REQUESTS[kind]
    viewer = Identity("me", Grants(viewer=True), 1)
    reads = (
        wire.RESOLVE,
        wire.WATCH,
        wire.READY,
        wire.CHECKS,
        wire.CLUSTER,
        wire.ACCESS,
    )
    is_read = kind in (*reads, wire.AUDIT, wire.ACCESS_LOG)

    assert may_request(viewer, kind, "orders") == (is_read or ANYTHING in enough)
    assert may_request(Identity("ann", Grants(admin=True), 1), kind, "orders")
    for grant in GRANTS:
        is_enough = ANYTHING in enough or grant in enough
        assert may_request(identity(grant), kind, "orders") == is_enough, grant


@pytest.mark.parametrize("namespace", ["", "qa"])
@pytest.mark.parametrize(
    "kind", [*get_args(Command), *get_args(Operation)], ids=lambda k: k.__name__
)
def test_advised_grants_permit_the_command(kind: type[Any], namespace: str) -> None:
    command, enough = COMMANDS[kind]
    refused = Identity("me", Grants(namespace=namespace), 1)
    if ANYTHING in enough:
        return

    message = denied_write(refused, [command], "").message
    grants = followed(message, "me", refused.grants)

    if grants is None:
        assert not enough
        assert "--admin" in message or "belongs to another identity" in message
    else:
        assert may(Identity("me", grants, 1), command), message
        assert not grants.admin
        assert "*" not in message or all("*" in grant for grant in enough)


@pytest.mark.parametrize("namespace", ["", "qa"])
@pytest.mark.parametrize("kind", REQUEST_KINDS)
def test_advised_grants_permit_the_request(kind: int, namespace: str) -> None:
    refused = Identity("me", Grants(namespace=namespace), 1)
    if ANYTHING in REQUESTS[kind]:
        return

    message = denied(refused, "ask", [grant_for_request(kind, "orders")]).message
    grants = followed(message, "me", refused.grants)

    if grants is None:
        assert not may_request(Identity("me", Grants(viewer=True), 1), kind)
        assert "--admin" in message
    else:
        assert may_request(Identity("me", grants, 1), kind, "orders"), message


@pytest.mark.parametrize("name", ["me", ANYONE])
def test_advice_covers_a_whole_write_and_nothing_else(name: str) -> None:
    instance = Instance("pay", "p-1", "10.0.0.1", 80, meta={"eureka.vipAddress": "pay,till"})
    commands: list[Any] = [
        Register(instance, session_of(name, "s")),
        PutKey("/ci/a", b"", acquire="/" + lock_session_id_of(name, bytes(10))),
    ]

    message = denied_write(identity(name=name), commands, "").message

    assert "mistyped" in message
    assert followed(message, name, Grants()) == Grants(register=("pay", "till"), keys=("ci/a",))


@pytest.mark.parametrize(
    "name", ["*", "a*", "*/a", "a --admin", "--admin", "$(id)", "a' --admin '", "a\n"]
)
def test_name_from_a_client_never_becomes_a_pattern_or_code(name: str) -> None:
    lookup = denied_lookup(identity(), name, "").message
    write = denied_write(identity(), [PutKey(f"/{name}", b"")], "").message

    assert followed(lookup, "me", Grants()) == Grants(resolve=("service",))
    assert followed(write, "me", Grants()) == Grants(keys=("PREFIX",))


def test_single_key_never_becomes_a_folder() -> None:
    message = denied_write(identity(), [PutKey("/secrets/", b"")], "").message

    assert followed(message, "me", Grants()) == Grants(keys=("PREFIX",))


def test_advice_omits_the_keys_of_a_second_namespace() -> None:
    message = denied_write(identity(), [PutKey("qa/a", b""), PutKey("prod/b", b"")], "").message

    assert followed(message, "me", Grants()) == Grants(namespace="qa", keys=("a",))


@pytest.mark.parametrize(
    ("grant", "is_offered"),
    [
        (Grant("resolve", "pay"), True),
        (Grant("keys_read", "/a"), True),
        (Grant("resolve", "*/", is_prefix=True), False),
        (Grant("keys_read", "/a/", is_prefix=True), False),
        (Grant("register", "pay"), False),
        (Grant("keys", "/a"), False),
        (Grant("viewer"), False),
    ],
)
def test_only_single_reads_are_offered_without_a_token(grant: Grant, is_offered: bool) -> None:
    message = denied(Identity(ANYONE, Grants(), 1), "ask", [grant]).message

    assert "waypost allow NAME --" in message
    assert ("allow anyone" in message) is is_offered


@pytest.mark.parametrize("name", ["cfg/a b", "a,b", ".env", "cfg/list[0] (old)"])
def test_advice_quotes_a_key_with_spaces_or_punctuation(name: str) -> None:
    message = denied_write(identity(), [PutKey(f"/{name}", b"")], "").message

    assert followed(message, "me", Grants()) == Grants(keys=(name,))
    assert followed(denied_lookup(identity(), name, "").message, "me", Grants()) == Grants(
        resolve=("service",)
    )


def test_advice_for_a_lookup_says_that_calls_need_another_grant() -> None:
    assert "makes calls, use --calls pay instead" in denied_lookup(identity(), "pay", "").message


def test_advice_names_the_place_that_defines_the_identity() -> None:
    in_qa = Identity("me", Grants(namespace="qa"), 1)
    workload = identity(name="web@prod")

    assert """'shop' would undo that, so also add calls = ["pay"]""" in str(
        denied_lookup(in_qa, "qa/pay", "shop")
    )
    assert "'--replace --resolve pay'" in denied_lookup(workload, "pay", "").message
    assert "waypost allow" not in denied_lookup(workload, "pay", "").message


def test_watching_all_services_requires_a_wildcard_grant() -> None:
    assert may_request(identity("resolve */*"), wire.WATCH, "")
    assert not may_request(identity("resolve *"), wire.WATCH, "")
    assert not may_request(identity("resolve orders"), wire.WATCH, "")


@pytest.mark.parametrize("field", ["vipAddress", "secureVipAddress"])
def test_eureka_alias_needs_a_register_grant(field: str) -> None:
    instance = Instance("pay", "p-1", "10.0.0.1", 80, meta={f"eureka.{field}": "pay,ORDERS"})

    assert not may(identity("register pay"), Register(instance))
    assert may(identity("register pay", "register orders"), Register(instance))


@pytest.mark.parametrize("session", [session_of("you", "s"), "s", "lease:orders/o-1", "holder:1"])
def test_session_of_another_identity_is_denied(session: str) -> None:
    principal = identity("register pay")
    instance = msgspec.structs.replace(INSTANCE, service="pay")

    assert not may(principal, Register(instance, session))
    assert not may(principal, Attach(session, "a", 1, 1))
    assert not may(principal, Detach(session))


def test_anonymous_session_requires_a_register_grant() -> None:
    own = Attach(session_of(ANYONE, "s"), "a", 1, 1)

    assert not may(identity("resolve *", name=ANYONE), own)
    assert may(identity("register x", name=ANYONE), own)


@given(st.binary(min_size=10, max_size=10), st.sampled_from(["you", "", "m"]))
def test_lock_session_of_another_identity_is_denied(random: bytes, other: str) -> None:
    known, own = "/" + lock_session_id_of("me", random), "/" + lock_session_id_of(other, random)
    principal = identity("keys ci/*", name=other)

    for session in (known, "1", ""):
        assert not may(principal, CloseLockSession(session))
        assert not may(principal, Attach(f"holder:{session}", "a", 1, 1))
    assert not may(principal, PutKey("/ci/a", b"", acquire=known))
    assert not may(principal, PutKey("/ci/a", b"", release=known))
    assert may(principal, PutKey("/ci/a", b"", acquire=own))
    assert may(principal, CloseLockSession(own))
    assert may(identity("keys *", name=other), CloseLockSession(known))


def test_all_parts_of_a_transaction_must_be_allowed() -> None:
    both = Transact([PutKey("/a", b""), PutKey("/b", b"")])

    assert not may(identity("keys a"), both)
    assert may(identity("keys a", "keys b"), both)


def test_dropping_a_prefix_needs_a_grant_for_all_its_keys() -> None:
    below = DropKey("/ci/", is_prefix=True)

    assert not may(identity("keys ci/", "keys ci/a*"), below)
    assert may(identity("keys ci/*"), below)
    assert not may(identity("keys_read ci/*"), below)


@pytest.mark.parametrize(
    ("namespace", "pattern", "expected"),
    [
        ("", "*", "web"),
        ("", "w*", "web"),
        ("", "wa/*", "wa/web wa/db"),
        ("wa", "*", "wa/web wa/db"),
        ("wa", "/*", "web"),
        ("wa", "/web", "web"),
        ("wa", "*/web", "web wa/web wax/web"),
        ("", "*/*", "web wa/web wa/db wax/web"),
    ],
)
def test_pattern_leaves_its_namespace_only_explicitly(
    namespace: str, pattern: str, expected: str
) -> None:
    grants = validate_grants(Grants(resolve=(pattern,), namespace=namespace))
    services = "web", "wa/web", "wa/db", "wax/web"

    assert [each for each in services if covers_service(grants.resolve, each)] == expected.split()


@pytest.mark.parametrize("namespace", ["", "a"])
@pytest.mark.parametrize("name", ["", "a", "/", "/a/b", "a/", "a/b", "ab/", "b/a/"])
def test_key_grant_covers_one_namespace(namespace: str, name: str) -> None:
    own, every = (Identity("me", Grants(keys=(p,), namespace=namespace), 1) for p in ("*", "*/*"))

    for command in PutKey(name, b""), DropKey(name, is_prefix=True), ReadKey(name, is_prefix=True):
        assert may(own, command) == name.startswith(f"{namespace}/")
        assert may(every, command) == ("/" in name)
    assert may(own, CloseLockSession("a/1")) == (namespace == "a")


names = st.text("ab/*", max_size=4)


@pytest.mark.slow
@given(st.lists(names, max_size=3), names)
def test_patterns_match_like_regular_expressions(patterns: list[str], name: str) -> None:
    def expression(pattern: str) -> str:
        is_open = pattern.endswith("*")
        return re.escape(pattern.removesuffix("*")) + (".*" if is_open else "")

    matches = any(re.fullmatch(expression(p), name) or p == name for p in patterns)

    assert covers(patterns, name) == matches
    if covers_all(patterns, name):
        assert all(covers(patterns, name + more) for more in ("", "a", "b/a", "*"))
