"""A helper that applies commands to a catalog as consecutive log entries."""

from waypost._base.protocol.access.identities import OPERATOR, Grants, Quota
from waypost._base.protocol.health_checks import SEVERITIES
from waypost._base.protocol.native.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    LogBatch,
    Outcome,
    PutIdentity,
    Refused,
    Register,
    SetAccess,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.rows import pack
from waypost._server.catalog.state import Applied, Catalog
from waypost.model import Change, Instance, Record

ADMIN = ActFor(OPERATOR, 0)


def instance(
    instance_id: str = "i-1",
    service: str = "orders",
    *,
    incarnation: int = 0,
    port: int = 8080,
    weight: float | None = None,
    zone: str = "",
    version: str = "",
    tags: tuple[str, ...] = (),
    meta: dict[str, str] | None = None,
    node: str = "",
) -> Instance:
    return Instance(
        service,
        instance_id,
        "10.0.0.1",
        port,
        weight=weight,
        zone=zone,
        version=version,
        tags=tags,
        meta=meta or {},
        incarnation=incarnation,
        node=node,
    )


class Feed:
    """Applies each call's commands as one entry, and stores the effects of the last entry."""

    def __init__(self, catalog: Catalog | None = None) -> None:
        self.catalog = Catalog() if catalog is None else catalog
        self.now_ms = max(1_000, self.catalog.now_ms)
        self.last = Applied()
        self.log: list[LogBatch] = []

    def apply(self, *commands: Command, later_ms: int = 0) -> list[Outcome]:
        """Apply one entry with one write, ``later_ms`` after the previous entry."""
        self.now_ms += later_ms
        batch = decode_batch(encode_batch(self.now_ms, [encode_part(list(commands))]))
        self.log.append(batch)
        self.last = apply_entry(self.catalog, self.catalog.revision + 1, batch)
        return self.last.outcomes[0]

    def one(self, command: Command, later_ms: int = 0) -> int:
        """Apply one command that must not be refused."""
        outcome = self.apply(command, later_ms=later_ms)[0]
        assert isinstance(outcome, int), outcome
        return outcome

    def refused(self, command: Command) -> Refused:
        """Apply one command that must be refused and must change nothing."""
        outcome = self.apply(command)[0]
        assert isinstance(outcome, Refused), outcome
        assert not self.last.changed
        return outcome

    def attach(self, session: str = "s-1", node: str = "n-1") -> int:
        return self.one(Attach(session, node, 10_000, 2_000))

    @property
    def changes(self) -> list[Change]:
        """The changes of the last entry."""
        return self.last.entry.unpacked()

    def record(self, instance_id: str = "i-1", service: str = "orders") -> Record:
        records = self.catalog.service(service)
        assert records is not None
        return records[instance_id]

    def ids(self, service: str = "orders") -> list[str]:
        return sorted(self.catalog.service(service) or ())


def check_invariants(catalog: Catalog) -> None:
    """Check the catalog's counters and indexes against its records."""
    services = catalog.services.by_name
    instances, silent = 0, set[tuple[str, str]]()
    held: dict[str, list[tuple[str, str]]] = {}
    for name, service in services.items():
        assert service.name == name
        assert service
        assert 0 < service.revision <= catalog.revision
        instances += len(service)
        for instance_id, record in service.items():
            assert (record.instance.service, record.instance.id) == (name, instance_id)
            assert record.instance.incarnation > 0
            assert record.instance.incarnation <= catalog.serial or catalog.isolates_tenants
            assert 0 < record.revision <= service.revision
            assert record.since_ms <= catalog.now_ms
            assert service.rows[instance_id] == pack(record)
            if record.session:
                held.setdefault(record.session, []).append((name, instance_id))
            assert record.suspect == (record.silence is not None)
            if record.suspect:
                silent.add((name, instance_id))
    assert catalog.services.instance_count == instances
    assert set(catalog.services.suspects) == silent
    assert len(catalog.sessions) == sum(1 for _ in catalog.sessions)
    by_node: dict[str, set[str]] = {}
    for session in catalog.sessions:
        by_node.setdefault(session.node, set()).add(session.id)
    for node in catalog.sessions._by_node:
        of_node = [session.id for session in catalog.sessions.of_node(node)]
        assert len(of_node) == len(set(of_node))
        assert set(of_node) == by_node.pop(node, set())
    assert not by_node
    for session in catalog.sessions:
        assert catalog.sessions.find(session.id) is session
        assert session.attachment <= catalog.serial
        assert len(session.held) <= session.held_room + 2
        listed = [(each.instance.service, each.instance.id) for each in catalog.held(session)]
        assert listed == sorted(held.pop(session.id, []))
    assert not held
    for _, window in catalog.origins.windows():
        seqs = [seq for seq in list(window)[::3] if isinstance(seq, int)]
        assert 3 * len(seqs) == len(window)
        assert 0 < len(seqs) <= 16
        assert seqs == sorted(set(seqs))
    _check_checks(catalog)
    _check_locks(catalog)
    bulk = sum(count + 8 for _, (count, _) in catalog.origins.bulk())
    assert catalog.origins._bulk._count == bulk


def _check_locks(catalog: Catalog) -> None:
    table = catalog.lock_sessions
    queues: dict[str, list[str]] = {}
    for lock_session in table.all():
        if lock_session.key:
            queues.setdefault(lock_session.key, []).append(lock_session.id)
    assert {key: list(queue) for key, queue in table._queues.items()} == queues

    for pair in catalog.keys.under(""):
        if pair.holder:
            holder = table.find(pair.holder)
            assert holder is not None
            assert holder.key != pair.key or table.first_in_queue(pair.key) == holder.id


def _check_checks(catalog: Catalog) -> None:
    checks, nodes = catalog.checks, catalog.nodes
    on: dict[str, list[tuple[str, str]]] = {}
    concerned: list[tuple[str, str]] = []
    for name in catalog.service_names():
        for instance_id, record in (catalog.service(name) or {}).items():
            node = record.instance.node
            if node:
                on.setdefault(node, []).append((name, instance_id))
            of_node = checks.of_node(node) if node else ()
            own = checks.own((name, instance_id))
            if own or of_node:
                concerned.append((name, instance_id))
                declared = checks.instances[name, instance_id].declared
                every = [declared, *(state.status for state in of_node)]
                for state in own:
                    has_result = state.output or state.check.kind in ("ttl", "manual", "alias")
                    is_new = state.status == "critical" and not has_result
                    every.append("starting" if is_new else state.status)
                assert record.health == max(every, key=SEVERITIES.__getitem__)
    assert sorted(checks.instances) == sorted(concerned)
    indexed = {(*place, key) for place, keys in checks._by_check_id.items() for key in keys}
    assert all(checks._by_check_id.values())
    assert indexed == {
        (node, state.check.id, key) for node in on for key in on[node] for state in checks.own(key)
    }
    assert {node: nodes.on(node) for node in nodes._instances} == {
        node: sorted(keys) for node, keys in on.items()
    }
    owners = [held.checks for held in checks.instances.values()] + list(checks.nodes.values())
    assert checks.count == sum(map(len, owners))
    for states in owners:
        ids = [state.check.id for state in states]
        assert ids == sorted(set(ids))
        assert all(0 < state.revision <= checks.revision for state in states)
        assert all(state.since_ms <= catalog.now_ms for state in states)
    assert all(checks.nodes.values())
    assert set(checks.revisions) <= set(catalog.service_names())
    assert all(moved <= catalog.revision for moved in checks.revisions.values())


def secured_feed(quota_bytes: int) -> tuple[Feed, ActFor]:
    feed = Feed()
    feed.apply(ADMIN, PutIdentity("ops", Grants(operate=("*",)), bytes(32)))
    feed.apply(ADMIN, SetAccess(is_enforced=True, has_operators=True))
    generation = feed.catalog.identities.by_name["ops"].generation
    return feed, ActFor("ops", generation, "http", "10.0.0.7", Quota(0, 0, quota_bytes))


def up(version: str, instance_id: str = "") -> Register:
    return Register(instance(instance_id or f"i{version}", version=version))


def down(version: str) -> Deregister:
    return Deregister("orders", f"i{version}")
