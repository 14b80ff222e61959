"""Tracks the instances that a client wants registered, and computes the commands to send.

Each instance has a version that increases with every local change. The client also notes the last
version that the registry acknowledged. Whenever the two differ, a command is due. If the registry
no longer has an instance, its acknowledged version is reset. This one rule covers registration,
updates, deregistration and recovery.

An instance moves between these states. "left", "superseded" and "refused" are final, and all others
are active.

    From                   To           When
    pending                registered   The registry acknowledges the instance.
    pending                disabled     Registration is switched off, so nothing will be sent.
    pending, registered    leaving      The provider deregisters the instance.
    pending, disabled      left         The provider deregisters it before anything was sent.
    leaving                left         The registry no longer has the instance.
    any active state       superseded   Another process registers the id with a higher incarnation.
    any active state       refused      The registry rejects a command permanently.
    any active state       left         The client is closed.

If the connection is lost, a command stays in flight and is resent with the same request id until a
response arrives. Meanwhile, the client attaches its session to the new connection, and the registry
returns the session's instances. If the response to the command is older than that list, the list
takes precedence.

Invariants:

- At most one command per instance is in flight, so acknowledgments arrive in order.
- An instance that was superseded by a newer incarnation is never registered again under that id.

This module performs no I/O and reads no clock.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from typing import Final, Literal
from weakref import WeakSet

import msgspec

from waypost._base.protocol.generated_ids import primary_id, secondary_id
from waypost._base.protocol.native.commands import (
    Deregister,
    Outcome,
    Refused,
    Register,
    RegisterChecked,
)
from waypost._base.protocol.native.wire import Holding
from waypost._client.provider.check import Check, complete_checks
from waypost.errors import (
    ERRORS_BY_CODE,
    Invalid,
    Rejected,
    Superseded,
    TooOld,
    UnknownInstance,
    UnknownService,
    UnknownSession,
    WaypostError,
)
from waypost.model import Health, Instance, Revision, ServiceName, SessionId, validate_instance

RegistrationState = Literal[
    "pending", "registered", "leaving", "left", "superseded", "refused", "disabled"
]
"""The state of a registration. See ``Registration.state``."""

# A placeholder host, which is replaced by the local address of the first connection.
HOST_TO_FIND: Final = "to-be-found"

# These codes mean that an instance has already been removed or replaced.
_GONE: Final = (UnknownService.code, UnknownInstance.code, Superseded.code)


class DesiredInstance:
    """The desired state of one instance, and the version that the registry has acknowledged."""

    def __init__(
        self,
        instance: Instance,
        session: SessionId,
        health: Health,
        checks: tuple[Check, ...] | None = None,
    ) -> None:
        # What the registry should store

        # The instance to register. Its incarnation is 0 until the registry has assigned one.
        self.instance = instance

        # The session that keeps the instance registered, or "" for a permanent instance.
        self.session = session

        # The complete list of health checks, or None if the provider never specified any.
        self.checks = checks

        self.health: Health = health
        self.why = ""  # The provider's reason for `health`.
        # Why the process cannot serve requests, such as a blocked event loop, or "" if it can.
        # While there is a reason, the instance is reported as critical.
        self.why_unable = ""
        # How the provider crashed, for the deregistration. "" after a planned stop.
        self.crash = ""

        # The parts that the client fills in once it is connected
        self.has_default_host = instance.host == HOST_TO_FIND
        self.has_default_id = False

        # The service's name as the program wrote it, which its checks send as `Host`.
        self.name = instance.service

        # Whether the first connection must compute the full service name again from `name`.
        self.is_namespace_assumed = False

        # The progress of sending. A command is due while ``version`` exceeds ``acknowledged``.
        self.version = 1
        # The last `version` that the registry has stored, or 0 if it may lack the instance.
        self.acknowledged = 0
        self.in_flight: Due | None = None  # The command that awaits its outcome.

        # Whether a command was sent that may have registered the instance.
        self.has_been_sent = False

        # What the registry has reported apart from the outcomes of commands

        # The incarnation under which another process has registered the same id, or 0.
        self.rival_incarnation = 0

        # The latest revision at which the instance was missing from the session, or 0. A response
        # with this or an earlier revision does not show that the instance is registered.
        self.missed_at: Revision = 0

        # The result
        self.state: RegistrationState = "pending"
        self.error: WaypostError | None = None  # The error that ended the registration, if any.
        # The error for a permission that the token lacks, while the client keeps retrying.
        self.denial: WaypostError | None = None

        # Whether a denial ends the registration instead of being retried, because a caller waits
        # for it.
        self.is_denial_final = False

    @property
    def key(self) -> tuple[str, str]:
        return self.instance.service, self.instance.id

    @property
    def may_be_registered(self) -> bool:
        """False if it is certain that the registry has never stored the instance."""
        return self.has_been_sent or self.instance.incarnation != 0

    @property
    def has_ended(self) -> bool:
        return self.state in ("left", "superseded", "refused")

    @property
    def can_use_secondary_id(self) -> bool:
        """Whether the instance may continue under another id if another process takes over its id.

        Two processes that serve one address, as during a reload, derive the same default id, which
        is called the primary id. The process that loses it continues under a secondary id. This
        does not apply to chosen ids, permanent instances or ids that are already secondary.
        """
        is_primary = primary_id(self.instance.id) == self.instance.id
        return self.has_default_id and bool(self.session) and is_primary

    def awaits_acknowledgment(self, version: int) -> bool:
        """Return True if the registry has not stored ``version`` yet, but may still do so."""
        return self.acknowledged < version and not self.has_ended

    def is_listed_in(self, incarnations: Mapping[tuple[str, str], int]) -> bool:
        """Return True if the registry's incarnations, by ``key``, include this registration."""
        listed = incarnations.get(self.key)
        if listed is None:
            return False

        is_unassigned = self.instance.incarnation == 0
        return is_unassigned or self.instance.incarnation == listed


class Due(msgspec.Struct, frozen=True, eq=False):
    """A command to send, together with the version of the desired state that it was built from."""

    desired: DesiredInstance
    version: int
    command: Register | RegisterChecked | Deregister
    is_first: bool  # Whether no earlier command can have registered the instance.


class NextStep(Enum):
    """What the session must do after the outcome of a command, besides sending due commands."""

    NOTHING = auto()

    # The registry does not know the session, so the session must be attached again.
    ATTACH_SESSION = auto()


class DesiredState:
    def __init__(self) -> None:
        self._instances: dict[tuple[str, str], DesiredInstance] = {}
        _states.add(self)

    def __iter__(self) -> Iterator[DesiredInstance]:
        return iter(list(self._instances.values()))

    def __len__(self) -> int:
        return len(self._instances)

    def find(self, service: str, instance_id: str) -> DesiredInstance | None:
        """Return the instance with this id, or None if this client does not own it."""
        return self._instances.get((service, instance_id))

    def add(self, desired: DesiredInstance) -> None:
        """Add an instance, or raise ``Invalid`` if this client has already registered its id."""
        if desired.key in self._instances:
            raise Invalid(
                f"This client has already registered instance {desired.instance.id!r} of "
                f"{desired.instance.service!r}. Use the existing registration, or choose another "
                "id.",
                field="id",
            )
        self._instances[desired.key] = desired

    def alter(
        self,
        desired: DesiredInstance,
        *,
        instance: Instance | None = None,
        health: Health | None = None,
        why: str | None = None,
        checks: tuple[Check, ...] | None = None,
    ) -> None:
        """Update the desired state of an instance. Raise an error if the registration has ended."""
        self._check_active(desired)
        if instance is not None:
            assert (instance.service, instance.id) == desired.key, (
                "The service and id of an instance must not change."
            )
            desired.instance = instance

        if health:
            desired.health = health
        if why is not None:
            desired.why = why
        if checks is not None:
            desired.checks = checks
        desired.version += 1

    def set_unable(self, why: str) -> None:
        """Record why this process cannot serve requests, or pass "" once it can again."""
        for desired in self._instances.values():
            if desired.session and desired.state != "leaving" and desired.why_unable != why:
                desired.why_unable = why
                desired.version += 1

    def note_crash(self, crash: str) -> None:
        """Record how this process has crashed, for all of its instances. "" has no effect."""
        for desired in self:
            desired.crash = desired.crash or crash

    def change_id(self, desired: DesiredInstance, instance_id: str) -> None:
        """Give an instance another id. The registry must not hold it under the current one."""
        del self._instances[desired.key]
        desired.instance = msgspec.structs.replace(desired.instance, id=instance_id)
        desired.in_flight = None
        desired.acknowledged = 0
        desired.rival_incarnation = 0
        self.add(desired)

    def qualify_again(self, qualify: Callable[[str], str]) -> None:
        """Compute full service names again, after the first connection has told the namespace.

        The caller must not have sent any command yet.
        """
        instances = self._instances.values()
        self._instances = {}
        for desired in instances:
            try:
                if desired.is_namespace_assumed:
                    desired.instance = renamed(desired.instance, qualify(desired.name))
                self.add(desired)
            except Invalid as error:
                desired.error = error
                self._end(desired, "refused")

    def set_health_locally(self, desired: DesiredInstance, health: Health, why: str) -> None:
        """Record a health state locally, without scheduling a command.

        The caller sends the change to the registry in a separate request, such as a drain.
        """
        self._check_active(desired)
        desired.health = health
        desired.why = why

    def leave(self, desired: DesiredInstance) -> None:
        """Mark an instance for deregistration, unless its registration has already ended."""
        if desired.has_ended or desired.state == "leaving":
            return
        if desired.has_been_sent:
            desired.state = "leaving"
            desired.version += 1
        else:
            self._end(desired, "left")

    @property
    def is_busy(self) -> bool:
        return any(desired.in_flight is not None for desired in self._instances.values())

    def take_due(self, limit: int | None = None) -> list[Due]:
        """Mark up to ``limit`` due commands as in flight, and return them. None means all."""
        taken: list[Due] = []
        for desired in self._instances.values():
            if len(taken) == limit:
                break

            is_due = desired.version > desired.acknowledged and desired.in_flight is None
            if is_due and desired.state != "disabled":
                is_first = not desired.has_been_sent
                desired.in_flight = Due(desired, desired.version, _command(desired), is_first)
                desired.has_been_sent = True
                taken.append(desired.in_flight)
        return taken

    def mark_all_missing(self) -> None:
        """Mark all instances for re-registration after the registry has lost its data."""
        for desired in self._instances.values():
            desired.acknowledged = 0
            desired.missed_at = 0

    def attached(self, revision: Revision, holds: Mapping[tuple[str, str], int] | None) -> None:
        """Mark instances for re-registration if they are missing from the newly attached session.

        Args:
            revision: The revision at which the registry has listed the session's instances.
            holds: The incarnation number of each listed instance, by service and id. None means
                that the registry has sent no list, so that all instances count as missing.
        """
        listed = holds or {}
        for desired in self._instances.values():
            if desired.session and not desired.is_listed_in(listed):
                desired.acknowledged = 0
                desired.missed_at = revision

    def superseded(self, by: Holding) -> DesiredInstance | None:
        """Record that another process has registered the same instance id.

        Return this client's instance if its registration ends as a result, and None otherwise.
        """
        desired = self.find(by.service, by.id)
        if desired is None or desired.state == "leaving":
            return None

        desired.rival_incarnation = by.incarnation
        self._yield_to_newer_rival(desired)
        return desired if desired.state == "superseded" else None

    def failed(self, due: Due, *, had_no_effect: bool = False) -> None:
        """Make a command eligible for resending. Pass ``had_no_effect`` if that is certain."""
        if due.desired.in_flight is due:
            due.desired.in_flight = None
            if had_no_effect:
                self._handle_no_effect(due)

    def _handle_no_effect(self, due: Due) -> None:
        """Handle a command that is known to have had no effect.

        If it was the first command, the registry has never had the instance. A leaving instance
        then ends at once, because its deregistration would wait for a session that the registry may
        never attach.
        """
        if due.is_first:
            due.desired.has_been_sent = False
            if due.desired.state == "leaving":
                self._end(due.desired, "left")

    def postpone(self, desired: DesiredInstance) -> None:
        """Move an instance to the back of the queue, so that other instances are sent first."""
        if self._instances.pop(desired.key, None) is not None:
            self._instances[desired.key] = desired

    def end_as_refused(self, due: Due, error: WaypostError) -> None:
        """End a registration, because its command failed permanently."""
        if due.desired.in_flight is due:
            due.desired.in_flight = None
            due.desired.error = error
            self._end(due.desired, "refused")

    def completed(self, due: Due, outcome: Outcome, revision: Revision) -> NextStep:
        """Record the outcome of a command, which the registry has processed at ``revision``."""
        desired = due.desired
        if desired.in_flight is not due:
            return NextStep.NOTHING  # The command was abandoned in the meantime.

        desired.in_flight = None
        desired.denial = None
        if isinstance(outcome, Refused) and outcome.code == UnknownSession.code:
            self._handle_no_effect(due)
            return NextStep.ATTACH_SESSION

        if isinstance(outcome, Refused):
            self._handle_refusal(due, outcome)
        elif isinstance(due.command, Deregister):
            desired.acknowledged = due.version
            self._end(desired, "left")
        else:
            self._handle_registration(due, outcome, revision)
        return NextStep.NOTHING

    def _handle_registration(self, due: Due, outcome: Outcome, revision: Revision) -> None:
        """Record that the registry has stored an instance, and has assigned its incarnation."""
        desired = due.desired
        # The write counts only if it is newer than the last report that the instance was missing.
        # Otherwise, the registry has lost the instance since, and the command stays due.
        if revision > desired.missed_at:
            desired.acknowledged = due.version

        # The outcome of a successful registration is the incarnation number.
        desired.instance = msgspec.structs.replace(desired.instance, incarnation=outcome)
        if desired.state == "pending" and desired.acknowledged:
            desired.state = "registered"
        self._yield_to_newer_rival(desired)

    def _handle_refusal(self, due: Due, refused: Refused) -> None:
        """End the registration after a refused command, unless another command can succeed."""
        if refused.code == TooOld.code:
            return  # The registry has forgotten this write, so send it as a new write.

        desired = due.desired
        is_superseded = refused.code == Superseded.code
        if isinstance(due.command, Deregister) and refused.code in _GONE:
            self._end(desired, "left")
        elif is_superseded and desired.can_use_secondary_id:
            self._switch_to_secondary_id(desired)
        else:
            desired.error = error_of(refused)
            self._end(desired, "superseded" if is_superseded else "refused")

    def _yield_to_newer_rival(self, desired: DesiredInstance) -> None:
        """Give up an instance's id if another process has registered it more recently."""
        own_incarnation = desired.instance.incarnation
        if not 0 < own_incarnation < desired.rival_incarnation:
            return  # Our incarnation is either unassigned or the most recent one.

        if desired.can_use_secondary_id:
            self._switch_to_secondary_id(desired)
            return

        desired.error = Superseded(
            f"Another process has taken over instance {desired.instance.id!r} with incarnation "
            f"{desired.rival_incarnation}, which is newer than {own_incarnation}. This "
            "registration has ended."
        )
        self._end(desired, "superseded")

    def _switch_to_secondary_id(self, desired: DesiredInstance) -> None:
        """Keep an instance registered under another id, after a takeover of its default id."""
        instance = desired.instance
        self.change_id(desired, secondary_id(instance.id, instance.incarnation))

    def _check_active(self, desired: DesiredInstance) -> None:
        if desired.error is not None:
            raise desired.error
        if desired.has_ended or desired.state == "leaving":
            raise Rejected(
                f"Instance {desired.instance.id!r} of {desired.instance.service!r} has been "
                "deregistered. Register it again."
            )

    def _end(self, desired: DesiredInstance, state: RegistrationState) -> None:
        desired.state = state
        if self._instances.get(desired.key) is desired:
            del self._instances[desired.key]


def renamed(instance: Instance, service: str) -> Instance:
    """Return an instance of another service, or raise ``Invalid`` if the name is malformed."""
    return validate_instance(msgspec.structs.replace(instance, service=service, name=""))


def error_of(refused: Refused) -> WaypostError:
    """Convert the registry's rejection of a command to an exception."""
    return ERRORS_BY_CODE.get(refused.code, Rejected)(refused.message)


def _command(desired: DesiredInstance) -> Register | RegisterChecked | Deregister:
    instance = desired.instance
    if desired.state == "leaving":
        return Deregister(instance.service, instance.id, instance.incarnation, desired.crash)

    if desired.why_unable and desired.health != "draining":
        register = Register(instance, desired.session, "critical", desired.why_unable)
    else:
        register = Register(instance, desired.session, desired.health, desired.why)

    if desired.checks is None:
        return register
    # A probe names the service as its consumers do, without the default namespace.
    named = msgspec.structs.replace(instance, service=desired.name or instance.service)
    return RegisterChecked(register, complete_checks(desired.checks, named))


# The desired states of all clients in this process.
_states: Final[WeakSet[DesiredState]] = WeakSet()


def is_registered_here(service: ServiceName, port: int) -> bool:
    """Return True if a client of this process registers a service at a port."""
    for state in tuple(_states):
        for desired in state:
            instance = desired.instance
            if instance.service == service and instance.port == port and not desired.has_ended:
                return True
    return False
