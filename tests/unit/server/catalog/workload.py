"""Generate the log entries of a busy cluster from a random seed."""

import random
from collections.abc import Iterator
from typing import Literal

from msgspec import structs

from waypost._base.protocol.health_checks import Check, CheckStatus, NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    CheckKey,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropKey,
    DropNode,
    Expire,
    FireEvent,
    LogBatch,
    OpenLockSession,
    Origin,
    PutCheck,
    PutKey,
    PutNode,
    ReadKey,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    Suspect,
    Sweep,
    Transact,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.catalog.state import Catalog
from waypost.model import HEALTHS, Instance

STATUSES: tuple[CheckStatus, ...] = ("passing", "warning", "critical")


def batches(seed: int, count: int) -> Iterator[LogBatch]:
    """Yield entries for instances, sessions, checks and keys, including refusals and evictions.

    Each entry depends on the result of the previous ones, so any divergence spreads.
    """
    rng = random.Random(seed)
    checks_rng = random.Random(f"checks of {seed}")
    catalog = Catalog()
    origin_source = _origins(random.Random(seed))
    keys_rng = random.Random(seed)
    locks_rng = random.Random(f"locks of {seed}")
    stamp_ms = 1_000
    for index in range(1, count + 1):
        stamp_ms += rng.choice((0, 10, 500, 3_000))
        parts = [
            [_command(rng, catalog) for _ in range(rng.randint(1, 12))]
            for _ in range(rng.randint(1, 4))
        ]
        if checks_rng.random() < 0.5:
            parts[-1] += [
                _check_command(checks_rng, catalog) for _ in range(checks_rng.randint(1, 4))
            ]
        origins = [next(origin_source) for _ in parts]
        parts.append([_key_command(keys_rng, catalog) for _ in range(keys_rng.randint(1, 4))])
        parts[-1].append(_native_key_command(locks_rng))
        batch = LogBatch(stamp_ms, parts, [*origins, None])
        apply_entry(catalog, index, batch)
        yield batch


def _origins(rng: random.Random) -> Iterator[Origin | None]:
    """Yield origins of six clients. Most are new, and some are out of order or repeated."""
    last = 0
    while True:
        last += rng.choice((1, 1, 1, 5))
        seq = max(0, last - rng.choice((0, 0, 0, 0, 2, 30, 300)))
        yield rng.choice((None, Origin(f"c-{rng.randrange(6)}", seq)))


def _key_command(rng: random.Random, catalog: Catalog) -> Command:
    key = rng.choice("ab") + "/" + rng.choice("xyz") * rng.randrange(3)
    holder = f"h-{rng.randrange(4)}"
    pair = catalog.keys.find(key)
    revision = rng.choice((-1, 0, 7 if pair is None else pair.revision))
    value = rng.choice((b"", b"one", b"two"))
    match rng.choices(range(8), (20, 5, 2, 6, 3, 6, 5, 1))[0]:
        case 0:
            return PutKey(key, value, 0, revision, rng.choice(("", holder)))
        case 1:
            return DropKey(key, cas=revision)
        case 2:
            return DropKey(key[: rng.randrange(3)], is_prefix=True)
        case 3:
            behavior: Literal["release", "delete"] = rng.choice(("release", "delete"))
            return OpenLockSession(holder, "", "n-1", rng.choice((0, 10_000)), behavior, 60_000)
        case 4:
            return rng.choice((CloseLockSession(holder), Detach(session_of(holder))))
        case 5:
            return Attach(session_of(holder), "n-1", 10_000, 10_000)
        case 6:
            return Transact([PutKey(key, value), ReadKey("a", is_prefix=True), CheckKey("b/x")])
        case _:
            return FireEvent(f"e-{catalog.revision}", "deploy", value)


def _native_key_command(rng: random.Random) -> Command:
    key = rng.choice(("a/x", "b/lock"))
    holder = f"native-{rng.randrange(4)}"
    cas = rng.choice((-1, 0))
    match rng.choices(range(4), (6, 3, 1, 1))[0]:
        case 0:
            return OpenLockSession(holder, "", "n-1", 0, "release", 2_000, key=key)
        case 1:
            return CloseLockSession(holder, rng.choice(("", "released", "disconnected")))
        case 2:
            return PutKey(key, rng.choice((b"", b"one")), cas=cas, is_value_only=True)
        case _:
            return DropKey(key, cas=cas, is_value_only=True)


def _check_command(rng: random.Random, catalog: Catalog) -> Command:
    service, instance_id, node = rng.choice(("orders", "carts")), f"i-{rng.randrange(40)}", ""
    check_id = rng.choice(("http", "tcp", "ttl"))
    if rng.random() < 0.2:
        service, instance_id, node = "", "", rng.choice(("m-1", "m-2"))
    status = rng.choice(STATUSES)
    match rng.choices(range(6), (30, 5, 30, 3, 1, 15))[0]:
        case 0:
            check = Check(check_id, kind="manual", notes=rng.choice(("", "a note")))
            return PutCheck(service, instance_id, node, check, rng.choice(("", status)))
        case 1:
            return DropCheck(service, instance_id, node, check_id)
        case 2:
            output = rng.choice(("", "found", "lost"))
            return ReportCheck(service, instance_id, node, check_id, status, output)
        case 3:
            return PutNode(NodeEntry(rng.choice(("m-1", "m-2")), rng.choice(("a", "b"))))
        case 4:
            return DropNode(rng.choice(("m-1", "m-2")))
        case _:
            on = rng.choice(("", "m-1", "m-2"))
            records = catalog.service(service or "orders") or {}
            record = records.get(instance_id)
            if record is None:
                register = Register(Instance("orders", instance_id, "10.0.0.1", 1, node=on))
            else:
                register = Register(structs.replace(record.instance, incarnation=0, node=on))
            if rng.random() < 0.5:
                return register
            ids = rng.sample(("http", "tcp", "ttl"), rng.randrange(4))
            return RegisterChecked(register, tuple(Check(each, kind="manual") for each in ids))


def _command(rng: random.Random, catalog: Catalog) -> Command:
    service = rng.choice(("orders", "carts", "team-a/users"))
    instance_id = f"i-{rng.randrange(40)}"
    session = f"s-{rng.randrange(4)}"
    incarnation = rng.choice((0, 0, 0, rng.randrange(1, catalog.serial + 9)))
    opened = catalog.sessions.find(session)
    attachment = 0 if opened is None else opened.attachment
    match rng.choices(range(8), (60, 6, 10, 5, 1, 6, 3, 3))[0]:
        case 0:
            instance = Instance(
                service,
                instance_id,
                "10.0.0.1",
                rng.randrange(1, 4),
                rng.choice((None, 0.0, 1.0, 2.5)),
                rng.choice(("", "a", "b")),
                rng.choice(("1", "2")),
                rng.choice(((), ("x",), ("x", "y"))),
                rng.choice(({}, {"k": "v"}, {"k": "w", "l": "v"})),
                rng.choice(({}, {"metrics": 9100})),
                incarnation,
            )
            return Register(instance, rng.choice(("", session, session, session)))
        case 1:
            return Deregister(service, instance_id, incarnation)
        case 2:
            return SetHealth(service, instance_id, rng.choice(HEALTHS), rng.choice(("", "why")))
        case 3:
            return Attach(session, rng.choice(("n-1", "n-2")), 10_000, 2_000)
        case 4:
            return Detach(session)
        case 5:
            return Suspect(session, attachment)
        case 6:
            return Expire(session, attachment)
        case _:
            return Sweep()
