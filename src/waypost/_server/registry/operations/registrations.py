"""Register and renew the instances that no connection keeps alive, and prepare takeovers.

Such an instance is permanent, or has a lease. ``Attach`` assigns the lease to a node, which expires
it if it is not renewed. Before that, the instance becomes suspect if the grace period is shorter
than the TTL. The ``origin`` of a lease is its client's address. It limits the addresses to which
the node may connect, to test whether a provider that has stopped renewing is still running.

The catalog starts a new incarnation when an existing id is registered by a different session or
with a different address. ``prepare_takeover`` adjusts such a registration, also for the native API:

- It drops the existing health checks, which would still probe the old process.
- It drops a request for an implausibly high incarnation, which could exhaust the counter from which
  the catalog numbers new incarnations.
"""

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.generated_ids import is_generated
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Expire,
    Refused,
    Register,
    RegisterChecked,
    SetHealth,
    all_or_nothing,
)
from waypost._server.catalog.instances.registrations import REQUESTED_MAX, superseded
from waypost._server.catalog.instances.sessions import has_suspect_session
from waypost._server.catalog.rows import has_address_of, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.sessions import LEASE_PREFIX
from waypost._server.registry.auth.principals import PRINCIPAL, origin_of, require
from waypost._server.registry.node import Node
from waypost._server.registry.operations.writer import Writer, check_write
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.writes.errors import unwrap
from waypost.errors import (
    Rejected,
    Unavailable,
    UnknownInstance,
    UnknownService,
    UnknownSession,
    WaypostError,
)
from waypost.model import (
    Attachment,
    Cause,
    Health,
    Instance,
    InstanceId,
    Revision,
    ServiceName,
    validate_instance,
    validate_why,
)
from waypost.model._limits import NUMBER_MAX


class Registered(msgspec.Struct, frozen=True, gc=False):
    revision: Revision
    incarnation: int
    instance: Instance  # The instance that was submitted, with its service name in canonical form.
    is_new: bool  # Whether this node knew no instance with the same id before.

    # Whether the instance is new, or its address differs from the one that was registered.
    has_new_address: bool


class Leases:
    def __init__(self, node: Node, writer: Writer, unfiltered: ReadView) -> None:
        self._node = node
        self._writer = writer
        self._unfiltered = unfiltered

    async def register(
        self,
        instance: Instance,
        *,
        ttl_ms: int,
        suspect_ms: int = 0,
        health: Health = "passing",
        why: str = "",
        cause: Cause = "",
        checks: tuple[Check, ...] | None = None,
        sender: str = "",
        ends_drain: bool = False,
    ) -> Registered:
        """Register an instance that is kept alive by ``renew`` calls instead of a connection.

        Args:
            instance: The instance to register.
            ttl_ms: The lease duration. With 0, the instance stays until it is deregistered.
            suspect_ms: If nonzero and less than ``ttl_ms``, the time without a renewal after which
                the instance becomes suspect.
            health: The initial health state.
            why: The reason for the health state.
            cause: The state of another API that ``health`` represents.
            checks: The checks that replace the instance's current checks, or None to keep them.
            sender: The client's address, if known, which becomes the origin of the lease.
            ends_drain: Whether ``health`` also replaces a drain, which registering otherwise keeps.

        Returns:
            The result of the registration.

        Raises:
            Invalid: A field of the instance, a check or ``why`` is malformed or too large.
        """
        node = self._node
        principal = PRINCIPAL.get()
        instance = validate_instance(instance)
        if why:
            validate_why(why)

        # A permanent instance has no session.
        session = lease_of(instance.service, instance.id) if ttl_ms else ""
        # The grace period of a lease is the time after which its instance becomes suspect.
        grace_ms = min(suspect_ms, ttl_ms) if suspect_ms else ttl_ms
        requested: Register | RegisterChecked = Register(instance, session, health, why, cause)
        if checks is not None:
            requested = RegisterChecked(Register(instance, session, health, why, cause), checks)
            validate_fields(requested)

        while True:  # The write is repeated only if the session expires in the meantime.
            if principal is not None:
                principal.require((requested,))

            # 1. If the id is already registered, a new process may be taking it over.
            service = node.catalog.services.by_name.get(instance.service)
            row = None if service is None else service.rows.get(instance.id)
            has_new_address = row is None or not has_address_of(row, instance)
            commands: list[Command] = [requested]
            if instance.incarnation:
                validate_incarnation(
                    node.catalog, instance.service, instance.id, instance.incarnation
                )
                commands = [prepare_takeover(node.catalog, requested)]
            elif row is not None and has_new_address:
                commands = [without_old_checks(node.catalog, requested)]
            registration = commands[0]
            if ends_drain:
                commands.append(SetHealth(instance.service, instance.id, health, why, cause=cause))

            # 2. Renew the lease if this node has it with the same durations, or else attach it.
            tracked = node.tracked_session(session) if session else None
            origin = origin_of(sender, principal)
            attach = None
            if (
                tracked is not None
                and tracked.ttl_ns == ttl_ms * 1_000_000
                and tracked.grace_ns == grace_ms * 1_000_000
            ):
                node.sessions.renew(tracked, node.clock(), origin)
            elif session:
                assert 0 < grace_ms <= ttl_ms <= NUMBER_MAX, "Each API limits the lease."
                # The permission to register with a session includes the permission to attach it.
                attach = Attach(session, node.name, ttl_ms, grace_ms)
                commands.insert(0, attach)

            # 3. Write the commands. A new instance is spared the dry run of a group, because its
            # refusal leaves only an empty lease, which step 4 ends.
            if row is not None:
                commands = all_or_nothing(commands)
            done = await self._writer.submit(principal, commands)
            outcome = done.outcomes[commands.index(registration)]

            # 4. Track the lease, which would otherwise never expire.
            if attach is not None:
                attachment = Attachment(unwrap(done.outcomes[commands.index(attach)]))
                node.track_session(
                    session, attachment, ttl_ms, grace_ms, connection=None, origin=origin
                )
                if type(outcome) is Refused:
                    await end_if_unused(node, session, attachment)

            try:
                incarnation = unwrap(outcome)
            except UnknownSession:
                # Another node has just expired the session. The next attempt attaches a new one.
                node.sessions.untrack(session)
                continue

            # A renewal sets only a missing origin, but a new address needs its sender's origin.
            if tracked is not None and has_new_address:
                tracked.origin = origin

            is_new = row is None
            return Registered(done.revision, incarnation, instance, is_new, has_new_address)

    async def renew(
        self, service: str, instance_id: str, incarnation: int = 0, sender: str = ""
    ) -> Revision:
        """Renew the lease of an instance that was registered with ``register``."""
        lease = lease_of(service, instance_id)
        # A renewal needs the same grant as attaching the lease, so this command is only checked,
        # never written. The grant also allows seeing the service, so no filtered view is needed.
        require(Attach(lease, self._node.name, ttl_ms=0, grace_ms=0))
        if self._node.is_cut_off:
            await self._node.freshness.require_majority()

        try:
            record = self._unfiltered.record(service, instance_id)
        except UnknownService, UnknownInstance:
            # The instance may have just been registered through another node. Catch up with the
            # log, and then repeat the lookup.
            await self._node.barrier()
            record = self._unfiltered.record(service, instance_id)

        if incarnation:
            validate_incarnation(self._node.catalog, service, instance_id, incarnation)
        if record.session == "":
            return self._node.revision  # A permanent instance has no lease.
        if record.session != lease:
            raise Rejected(
                f"{service}/{instance_id} is kept alive by its provider's connection and cannot "
                "be renewed. To renew an instance over HTTP, register it over HTTP."
            )

        tracked = self._node.tracked_session(record.session)
        is_suspect = has_suspect_session(record)
        origin = origin_of(sender, PRINCIPAL.get())
        if tracked is not None and not is_suspect:
            self._node.sessions.renew(tracked, self._node.clock(), origin)
        else:
            await self._forward_or_reattach(record.session, origin, is_suspect=is_suspect)
            # This lookup raises if the instance was evicted before the renewal took effect.
            self._unfiltered.record(service, instance_id)
        return self._node.revision

    async def _forward_or_reattach(self, lease: str, origin: str, *, is_suspect: bool) -> None:
        """Forward a renewal to the session's node, or attach the session to this node.

        A suspect session is always attached again, even if this node has it, because only that
        clears the suspect state.
        """
        node = self._node
        session = node.catalog.sessions.find(lease)
        if session is None:
            raise UnknownSession("The session's lease has expired. Register the instance again.")

        if session.node != node.name and not is_suspect:
            try:
                await node.peers.forward_renewal(session.node, lease)
            except Unavailable, UnknownSession:
                pass  # That node cannot renew the session, so this node takes it over.
            else:
                return

        principal = PRINCIPAL.get()
        commands: list[Command] = [Attach(lease, node.name, session.ttl_ms, session.grace_ms)]
        check_write(principal, commands)
        done = await self._writer.submit(principal, commands)
        attachment = Attachment(unwrap(done.outcomes[0]))
        node.track_session(
            lease, attachment, session.ttl_ms, session.grace_ms, connection=None, origin=origin
        )


async def end_if_unused(node: Node, session_id: str, attachment: Attachment) -> None:
    """End the session of a refused write, so that it does not count toward a quota."""
    session = node.catalog.sessions.find(session_id)
    if session is not None and not node.catalog.held(session):
        with suppress(WaypostError):  # The session then ends with its lease.
            await node.write_own([Expire(session_id, attachment)])


def lease_of(service: str, instance_id: str) -> str:
    """Return the id of the session that ``register`` creates for an instance with a TTL."""
    return f"{LEASE_PREFIX}{service}/{instance_id}"


def validate_incarnation(
    catalog: CatalogReader, service: ServiceName, instance_id: InstanceId, incarnation: int
) -> None:
    """Raise ``Superseded`` if the registered instance is newer than ``incarnation``.

    The check is skipped if ``incarnation`` is 0.
    """
    record = catalog.find(service, instance_id) if incarnation > 0 else None
    if record is not None and incarnation < record.instance.incarnation:
        refusal = superseded(instance_id, incarnation, record.instance.incarnation)
        unwrap(refusal)  # This raises the refusal as an exception.


def prepare_takeover(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    register = command if isinstance(command, Register) else command.register
    instance = register.instance
    if instance.incarnation > REQUESTED_MAX and not _is_reached(catalog, instance):
        # Start again with the incarnation 0, which lets the catalog choose the number.
        unnumbered = replace(register, instance=replace(instance, incarnation=0))
        if isinstance(command, Register):
            return prepare_takeover(catalog, unnumbered)
        return prepare_takeover(catalog, replace(command, register=unnumbered))

    if instance.incarnation:  # Only a registration without an incarnation replaces the checks.
        return command

    service = catalog.services.by_name.get(instance.service)
    row = None if service is None else service.rows.get(instance.id)
    if row is None:
        return command

    is_same_process = has_address_of(row, instance)
    checked_instances = catalog.checks.instances  # Without any, the row need not be unpacked.
    if is_same_process and checked_instances and is_generated(instance.id):
        # A provider with a generated id does not expect the checks of an earlier process at the
        # same address, so the session must be the same too.
        is_same_process = unpack(row).session == register.session
    return command if is_same_process else without_old_checks(catalog, command)


def without_old_checks(
    catalog: Catalog, command: Register | RegisterChecked
) -> Register | RegisterChecked:
    """Return a command that also replaces the checks of an instance's previous process."""
    if isinstance(command, Register):
        instance = command.instance
        if catalog.checks.own((instance.service, instance.id)):
            return RegisterChecked(command, ())
    return command


def _is_reached(catalog: Catalog, instance: Instance) -> bool:
    """Return True if the registered instance has the requested incarnation or a newer one."""
    record = catalog.find(instance.service, instance.id)
    return record is not None and record.instance.incarnation >= instance.incarnation
