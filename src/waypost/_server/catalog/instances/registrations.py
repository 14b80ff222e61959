"""Apply the commands that register, update, take over and deregister instances.

The higher incarnation of an instance id supersedes the lower one. With 0, the catalog chooses one
from a counter, ``catalog.serial``, which never repeats a number. A client requests that incarnation
when it registers again, so after a data loss it may request one that the counter has not reached.

Registration is the most frequent write, so this module avoids function calls. A test such as ``if
catalog.overrides.layers:`` only skips a step whose table is empty, and ``Record`` gets positional
arguments because they are faster.
"""

from msgspec.structs import replace

from waypost._base.protocol.health_checks import worst
from waypost._base.protocol.native.commands import (
    Deregister,
    Outcome,
    ReapCheck,
    Refused,
    Register,
    RegisterChecked,
    SetHealth,
)
from waypost._server.catalog.instances import crashes, overrides
from waypost._server.catalog.instances.checks import (
    CHECKS_MAX,
    check_states_for,
    instance_gone,
    instance_moved,
    set_checked,
)
from waypost._server.catalog.routing.rules import note_version, refusal_of_plaintext
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance
from waypost._server.catalog.tables.overrides import overridden
from waypost._server.catalog.tables.services import ServiceEntry, not_registered
from waypost._server.catalog.tables.sessions import Session
from waypost.errors import Invalid, Rejected, Superseded, UnknownInstance, UnknownSession
from waypost.model import Cause, InstanceId, Record, SessionId
from waypost.model._limits import CHECKS_PER_OWNER_MAX, INSTANCES_PER_SERVICE_MAX

# The highest valid incarnation. The catalog refuses a request for a higher one. All JSON parsers
# represent integers up to this value exactly (RFC 8259, section 6).
INCARNATION_MAX = 2**53 - 1

# The highest value to which a client's request may raise the counter. The upper half of the range
# stays free, so that a client cannot exhaust the counter. Before a registration enters the log,
# `prepare_takeover` lets the catalog choose instead of a higher value.
REQUESTED_MAX = 2**52


def register(catalog: Catalog, command: Register) -> Outcome:
    """Register an instance with its operator's override, if any. Return its incarnation."""
    table = catalog.overrides
    has_overrides = table.layers or table.hosts
    values = overrides.values_for(catalog, command) if has_overrides else None
    if values is None:
        return _register(catalog, command)

    outcome = _register(catalog, overridden(command, values))
    if not isinstance(outcome, Refused):
        overrides.note_registered(catalog, command, values)
    return outcome


def _register(catalog: Catalog, command: Register) -> Outcome:
    """Add a new instance, or pass an existing one on to ``_register_again``."""
    instance = command.instance
    if catalog.enforced:  # Some services enforce mutual TLS.
        refused = refusal_of_plaintext(catalog, instance)
        if refused:
            return refused

    service = catalog.services.by_name.get(instance.service)
    if service is None:
        if kind := catalog.declarations.program_kind(instance.service):
            return Refused(
                Rejected.code,
                f"The name {instance.service!r} belongs to a {kind}, which has no instances. "
                f"Register another name, or prune the {kind}.",
            )
        service = ServiceEntry(instance.service)

    row = service.rows.get(instance.id)
    if row is not None:
        return _register_again(catalog, command, service, unpack(row))

    session: Session | None = None
    if command.session:
        session = catalog.sessions.find(command.session)
        if session is None:
            return unknown_session(command.session)

    if len(service.rows) >= INSTANCES_PER_SERVICE_MAX:
        return Refused(
            Invalid.code,
            f"The service {instance.service!r} has reached the limit of "
            f"{INSTANCES_PER_SERVICE_MAX} instances. Split it into several services.",
        )

    incarnation = instance.incarnation
    if incarnation == 0:
        incarnation = catalog.next_serial()
    elif not 0 < incarnation <= catalog.serial:  # The counter has not reached this number.
        refused = accept_requested(catalog, incarnation)
        if refused:
            return refused
    instance = replace(instance, service=service.name, incarnation=incarnation)

    health = command.health
    why = command.why
    silence = None
    if instance.node:  # The checks of the node apply to the new instance too.
        instance_moved(catalog, instance, left="")
        key = service.name, instance.id
        health, why = catalog.checks.declare(key, instance.node, health, why)
        silence = catalog.checks.silence_of(key)

    is_suspect = bool(silence)
    record = Record(
        instance,
        health,
        catalog.now_ms,
        why,
        is_suspect,
        command.session,
        catalog.revision,
        silence,
        command.cause,
    )

    if instance.service in catalog.routing_rules:
        note_version(catalog, instance)
    catalog.services.put(service, None, record)
    if session is not None:
        catalog.sessions.hold(session, service.name, instance.id, catalog.services)
    return incarnation


def _register_again(
    catalog: Catalog, command: Register, service: ServiceEntry, before: Record
) -> Outcome:
    """Update or take over the registered instance ``before``, and return its incarnation."""
    instance = command.instance
    stored = before.instance

    session_id = command.session
    session = None
    is_same_session = session_id == before.session
    # Look up only a new session, because the session of the stored record is known to be open.
    if not is_same_session and session_id:
        session = catalog.sessions.find(session_id)
        if session is None:
            return unknown_session(session_id)

    incarnation = instance.incarnation
    if incarnation == 0:
        # A process keeps its incarnation. The session alone does not identify the process, because
        # two processes have the same session id if both are permanent or both register over HTTP.
        is_same_address = instance.port == stored.port and instance.host == stored.host
        if is_same_session and is_same_address:
            incarnation = stored.incarnation
        else:
            incarnation = max(catalog.next_serial(), stored.incarnation + 1)
        instance = replace(instance, incarnation=incarnation)
    elif incarnation < stored.incarnation:
        return superseded(instance.id, incarnation, stored.incarnation)
    elif incarnation > stored.incarnation:
        refused = accept_requested(catalog, incarnation)
        if refused:
            return refused

    # If the new metadata equals the stored metadata, reuse the stored dict. The new dict may have a
    # different key order, which would change the encoded record.
    if len(stored.meta) > 1 and instance.meta == stored.meta:
        instance = replace(instance, meta=stored.meta)
    is_same_instance = instance == stored
    if is_same_instance:
        instance = stored
    if instance.node != stored.node:
        instance_moved(catalog, instance, stored.node)

    # The command declares the health, except that a process cannot undo its drain by registering.
    stays_drained = before.health == "draining" and incarnation == stored.incarnation
    declared = before if stays_drained else command
    health = declared.health
    why = declared.why
    silence = None
    if catalog.checks.instances or catalog.checks.nodes:
        key = stored.service, stored.id
        catalog.applied.registered_again.append(key)
        health, why = catalog.checks.declare(key, instance.node, health, why)
        silence = catalog.checks.silence_of(key)

    is_repetition = (
        is_same_instance
        and is_same_session
        and health == before.health
        and why == before.why
        and declared.cause == before.cause
        and silence == before.silence
    )
    if is_repetition:
        return incarnation  # The record would not change.

    if not is_same_session and before.session:  # The previous session has lost its instance.
        catalog.applied.superseded.append((overrides.as_provided(catalog, before), incarnation))

    since_ms = before.since_ms if health == before.health else catalog.now_ms
    is_suspect = bool(silence)
    record = Record(
        instance,
        health,
        since_ms,
        why,
        is_suspect,
        session_id,
        catalog.revision,
        silence,
        declared.cause,
        before.has_failed_check,
    )

    # The routing rule must learn of a version that starts to serve.
    has_left_drain = before.health == "draining" and health != "draining"
    is_start = instance.version != stored.version or has_left_drain
    if is_start and instance.service in catalog.routing_rules:
        note_version(catalog, instance)
    catalog.services.put(service, before, record)
    if session is not None:
        catalog.sessions.hold(session, service.name, stored.id, catalog.services)
    return incarnation


def register_checked(catalog: Catalog, command: RegisterChecked) -> Outcome:
    """Register an instance together with its checks, which replace any earlier ones.

    This is a command of its own, so that an instance is never visible without its checks, and so
    that plain registrations have no extra cost.
    """
    provided = command.register
    checks = catalog.checks
    instance = provided.instance
    key = instance.service, instance.id
    count = checks.count - len(checks.own(key)) + len(command.checks)
    if len(command.checks) > CHECKS_PER_OWNER_MAX or count > CHECKS_MAX:
        return Refused(
            Invalid.code,
            f"Too many checks. The instance {instance.id!r} would have {len(command.checks)} "
            f"(limit {CHECKS_PER_OWNER_MAX}), and the registry would have {count} (limit "
            f"{CHECKS_MAX}). Register fewer checks, or remove some first.",
        )

    states = check_states_for(catalog, key, command.checks)
    values = overrides.values_for(catalog, provided)
    declared = provided if values is None else overridden(provided, values)

    # Register with the check results already included, so that the record never shows a better
    # health. ``set_checked`` then stores the declared health. Silent checks do not count.
    of_node = checks.of_node(instance.node)
    results = (state for state in (*states, *of_node) if not state.is_silent)
    health, why = worst(declared.health, declared.why, results)
    incarnation = _register(catalog, replace(declared, health=health, why=why))
    if isinstance(incarnation, Refused):
        return incarnation

    if values is not None:
        overrides.note_registered(catalog, provided, values)

    record = catalog.services.record(key)
    if record.health == "draining":  # ``_register`` may have kept an earlier drain.
        entry = CheckedInstance("draining", record.why, states)
    else:
        entry = CheckedInstance(declared.health, declared.why, states)
    set_checked(catalog, record, entry)
    return incarnation


def set_health(catalog: Catalog, command: SetHealth) -> Outcome:
    target = _find(catalog, command)
    if isinstance(target, Refused):
        return target
    service, before = target

    health = command.health
    why = command.why
    cause = command.cause
    since_ms = catalog.now_ms
    instance = before.instance
    key = instance.service, instance.id
    layer = catalog.overrides.layers.get(key)
    if layer is not None:  # An operator's override may replace the provider's health.
        shown = overrides.note_health(catalog, layer, command)
        health = shown.health
        why = shown.why
        cause = shown.cause
    if catalog.checks.instances:  # The node stays the same, so its checks are already covered.
        health, why = catalog.checks.declare(key, instance.node, health, why)

    if health == before.health:
        if why == before.why and cause == before.cause:
            return 0
        since_ms = before.since_ms

    record = replace(
        before, health=health, since_ms=since_ms, why=why, cause=cause, revision=catalog.revision
    )
    catalog.services.put(service, before, record)
    return 0


def deregister(catalog: Catalog, command: Deregister) -> Outcome:
    target = _find(catalog, command)
    key = command.service, command.id
    if isinstance(target, Refused):
        # If the instance is gone because it has crashed, deregistering it acknowledges the crash.
        if not command.crash:
            crashes.dismiss(catalog, key)
        return target
    service, record = target

    # The scheduler Nomad may remove an instance of a job and then register it again. Report the
    # owner, so that the Consul API can still tell whose instance it was (see ``nomad_history``).
    author = catalog.identities.by_name.get(catalog.services.author.name)
    if author and author.grants.nomad:
        owner = catalog.owners.owner_of(key)
        if owner:
            catalog.applied.removed_by_nomad.append((key, owner))

    if command.crash:
        remove(catalog, service, record, f"crashed: {command.crash}", "crashed")
    else:
        remove(catalog, service, record, "deregistered")
    return 0


def reap_check(catalog: Catalog, command: ReapCheck) -> Outcome:
    """Deregister an instance whose health check has been critical for too long."""
    key = command.service, command.id
    state = catalog.checks.find(key, "", command.check_id)
    if state is None or (state.status, state.since_ms) != ("critical", command.since_ms):
        return 0

    service = catalog.services.by_name[command.service]
    why = f"check {state.check.id!r} stayed critical"
    remove(catalog, service, service[command.id], why, "lost")
    return 1


def remove(
    catalog: Catalog, service: ServiceEntry, record: Record, why: str, cause: Cause = "removed"
) -> None:
    """Remove an instance, and update the other tables that refer to it.

    A ``cause`` other than "removed" means that the instance has crashed or was lost.
    """
    last = replace(record, why=why, cause=cause, revision=catalog.revision)
    catalog.services.remove(service, last)

    # Each condition only skips a step that would have nothing to do.
    if cause != "removed" or catalog.crashes:
        crashes.note_removal(catalog, last)
    if catalog.overrides.layers:
        overrides.note_removed(catalog, (service.name, record.instance.id))
    if catalog.owners.owned:
        catalog.owners.release((service.name, record.instance.id))
    if record.instance.node or catalog.checks.revisions:
        instance_gone(catalog, record.instance)


def accept_requested(catalog: Catalog, incarnation: int) -> Refused | None:
    """Advance the counter for a requested incarnation if necessary, or refuse an invalid one."""
    if 0 < incarnation <= catalog.serial:  # The counter has already reached this number.
        return None
    if not 0 < incarnation <= INCARNATION_MAX:
        return Refused(
            Invalid.code,
            f"The incarnation must be between 1 and {INCARNATION_MAX}, but it is {incarnation}. "
            "Omit it to get a new incarnation.",
        )

    if catalog.isolates_tenants:
        # All identities of a secured registry share the counter, so one client must not make it
        # jump. Skip only the next number, which may be the one that the client has requested.
        catalog.next_serial()
    else:
        catalog.serial = incarnation
    return None


def superseded(instance_id: InstanceId, requested: int, current: int) -> Refused:
    return Refused(
        Superseded.code,
        f"Incarnation {requested} of the instance {instance_id!r} was superseded by incarnation "
        f"{current}. Stop this process, or register without an incarnation to take over the id.",
    )


def unknown_session(session_id: SessionId) -> Refused:
    return Refused(
        UnknownSession.code,
        f"The session {session_id!r} has ended or never existed. Open a new session and register "
        "again.",
    )


def _find(
    catalog: Catalog, command: SetHealth | Deregister
) -> tuple[ServiceEntry, Record] | Refused:
    """Look up the instance that a command targets, and check the incarnation if one is given."""
    name = command.service
    instance_id = command.id
    incarnation = command.incarnation
    record = catalog.find(name, instance_id)
    if record is None:
        return not_registered(catalog.services, name, instance_id)

    current = record.instance.incarnation
    if not incarnation or incarnation == current:
        return catalog.services.by_name[name], record
    if incarnation < current:
        return superseded(instance_id, incarnation, current)
    return Refused(
        UnknownInstance.code,
        f"The instance {instance_id!r} has incarnation {current}, which is older than "
        f"{incarnation}. Use the incarnation returned by the registration, or omit it.",
    )
