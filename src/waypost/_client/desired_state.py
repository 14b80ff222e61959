"""What this process wants registered, and what must be sent so that it is.

Each instance has a version that grows with each change of what is wanted of it, and the version
that the registry last acknowledged.  What differs is due.  What the registry turns out not to have
is due again, so that registering, changing, leaving and coming back after a failure are one rule
and not four.

A command that was under way when a connection was lost still is: it will be sent again, as the same
write, until it is answered.  Its answer may tell of a time before the session was attached anew;
then what the session held at that moment is the later news.

Always true: at most one command per instance is under way, so what is acknowledged is never older
than what was acknowledged before; an instance that another process has taken over by a newer
incarnation is never registered again.  Knows no clock and no connection.
"""

from collections.abc import Iterator, Mapping
from typing import Final, Literal

import msgspec

from waypost._client.check import Check, checks_for
from waypost._protocol.commands import Deregister, Outcome, Refused, Register, RegisterChecked
from waypost._protocol.wire import Holding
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
from waypost.model import Health, Instance, Revision, SessionId

RegistrationState = Literal["pending", "registered", "leaving", "left", "superseded", "refused"]
_GONE: Final = (UnknownService.code, UnknownInstance.code, Superseded.code)
"""Refusals of a deregistration that mean that the instance is gone already."""
HOST_TO_FIND: Final = "to-be-found"
"""Placeholder for this process's own address, until its first connection shows it."""
WHY_STILL: Final = "its event loop stands still"


class DesiredInstance:
    """One instance as this process wants it to be registered."""

    __slots__ = (
        "acknowledged",
        "checks",
        "error",
        "has_been_sent",
        "health",
        "instance",
        "is_still",
        "missed_at",
        "newer",
        "session",
        "state",
        "under_way",
        "version",
        "why",
    )

    def __init__(
        self,
        instance: Instance,
        session: SessionId,
        health: Health,
        checks: tuple[Check, ...] | None = None,
    ) -> None:
        self.instance = instance
        """Its incarnation is 0 until the registry has given it one."""
        self.session = session
        self.health: Health = health
        self.checks = checks
        """All checks that it is to have; None if this process never mentioned any."""
        self.why = ""
        self.is_still = False
        """The provider's event loop stands still, so the instance is critical."""
        self.version = 1
        self.acknowledged = 0
        self.under_way: Due | None = None
        self.missed_at: Revision = 0
        """The revision at which the session was attached without it."""
        self.newer = 0
        """The incarnation with which another process took the id over, if one did."""
        self.has_been_sent = False
        self.state: RegistrationState = "pending"
        self.error: WaypostError | None = None
        """Why it is not registered any more, if that was not wanted."""

    @property
    def key(self) -> tuple[str, str]:
        return self.instance.service, self.instance.id

    @property
    def has_ended(self) -> bool:
        """Whether nothing more will be sent for it."""
        return self.state in ("left", "superseded", "refused")


class Due(msgspec.Struct, frozen=True, eq=False):
    """A command that must be sent, and the version of the instance that it brings about."""

    desired: DesiredInstance
    version: int
    command: Register | RegisterChecked | Deregister


class DesiredState:
    """All instances that one client wants registered."""

    __slots__ = ("_instances",)

    def __init__(self) -> None:
        self._instances: dict[tuple[str, str], DesiredInstance] = {}

    def __iter__(self) -> Iterator[DesiredInstance]:
        return iter(list(self._instances.values()))

    def __len__(self) -> int:
        return len(self._instances)

    def find(self, service: str, instance_id: str) -> DesiredInstance | None:
        """Give an instance, if this client wants it registered."""
        return self._instances.get((service, instance_id))

    def add(self, desired: DesiredInstance) -> None:
        """Add an instance; raises ``Invalid`` if this client has registered that id already."""
        if desired.key in self._instances:
            raise Invalid(
                f"id: {desired.instance.id!r} of {desired.instance.service!r} is registered by "
                "this client already: use its registration, or another id",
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
        """Change what is wanted; if the registration has ended, raises why."""
        self._check(desired)
        if instance is not None:
            assert (instance.service, instance.id) == desired.key, "an identity does not change"
            desired.instance = instance
        desired.health = health or desired.health
        desired.why = desired.why if why is None else why
        desired.checks = desired.checks if checks is None else checks
        desired.version += 1

    def pause_process(self, is_still: bool) -> None:
        """Note whether the event loop that serves them stands still."""
        for desired in self._instances.values():
            if desired.session and desired.state != "leaving" and desired.is_still != is_still:
                desired.is_still = is_still
                desired.version += 1

    def located(self, host: str) -> None:
        """Fill in this process's address for instances that were registered without one."""
        for desired in self._instances.values():
            if desired.instance.host == HOST_TO_FIND:
                desired.instance = msgspec.structs.replace(desired.instance, host=host)

    def assume(self, desired: DesiredInstance, health: Health, why: str) -> None:
        """Adopt a health that another request brings about, without a command of its own."""
        self._check(desired)
        desired.health, desired.why = health, why

    def leave(self, desired: DesiredInstance) -> None:
        """Deregister an instance, unless its registration has ended already."""
        if desired.has_ended or desired.state == "leaving":
            return
        if desired.has_been_sent:
            desired.state = "leaving"
            desired.version += 1
        else:
            self._end(desired, "left")

    @property
    def is_busy(self) -> bool:
        """Whether anything is under way."""
        return any(desired.under_way is not None for desired in self._instances.values())

    def due(self, count: int | None = None) -> list[Due]:
        """Return the commands that must be sent now, at most ``count``; they are under way then."""
        taken: list[Due] = []
        for desired in self._instances.values():
            if len(taken) == count:
                break
            if desired.version > desired.acknowledged and desired.under_way is None:
                desired.under_way = Due(desired, desired.version, _command(desired))
                desired.has_been_sent = True
                taken.append(desired.under_way)
        return taken

    def forgotten(self) -> None:
        """Make everything due again: the registry has lost its data, or is another one."""
        for desired in self._instances.values():
            desired.acknowledged = 0
            desired.missed_at = 0

    def attached(self, revision: Revision, holds: Mapping[tuple[str, str], int] | None) -> None:
        """Note that the session is attached, and which incarnations it holds (None: unknown).

        Instances that it does not hold any more are due again.
        """
        for desired in self._instances.values():
            if not desired.session:
                continue
            held = None if holds is None else holds.get(desired.key)
            if held is None or desired.instance.incarnation not in (0, held):
                desired.acknowledged = 0
                desired.missed_at = revision

    def superseded(self, by: Holding) -> DesiredInstance | None:
        """Note that another process took an id over; returns the instance that ended by that."""
        desired = self.find(by.service, by.id)
        if desired is None or desired.state == "leaving":
            return None
        desired.newer = by.incarnation
        return desired if self._stands_down(desired) else None

    def failed(self, due: Due) -> None:
        """Make a command due again that was not carried out, or perhaps not."""
        if due.desired.under_way is due:
            due.desired.under_way = None

    def postpone(self, desired: DesiredInstance) -> None:
        """Let the commands of all others be due before this one's."""
        if self._instances.pop(desired.key, None) is not None:
            self._instances[desired.key] = desired

    def refused(self, due: Due, error: WaypostError) -> None:
        """End the registration of a command that will never succeed."""
        if due.desired.under_way is due:
            due.desired.under_way = None
            due.desired.error = error
            self._end(due.desired, "refused")

    def completed(self, due: Due, outcome: Outcome, revision: Revision) -> bool:
        """Note the outcome of a command; returns whether the session must be attached again."""
        desired = due.desired
        if desired.under_way is not due:
            return False  # it has been given up since
        desired.under_way = None
        if isinstance(outcome, Refused):
            return self._refused(due, outcome)
        if isinstance(due.command, Deregister):
            desired.acknowledged = due.version
            self._end(desired, "left")
            return False
        if revision > desired.missed_at:
            desired.acknowledged = due.version
        desired.instance = msgspec.structs.replace(desired.instance, incarnation=outcome)
        if desired.state == "pending" and desired.acknowledged:
            desired.state = "registered"
        self._stands_down(desired)
        return False

    def _refused(self, due: Due, refused: Refused) -> bool:
        desired = due.desired
        if refused.code == UnknownSession.code:
            return True
        if refused.code == TooOld.code:
            return False  # nobody knows what became of it: it is due again, as another write
        if isinstance(due.command, Deregister) and refused.code in _GONE:
            self._end(desired, "left")
            return False
        desired.error = error_of(refused)
        self._end(desired, "superseded" if refused.code == Superseded.code else "refused")
        return False

    def _stands_down(self, desired: DesiredInstance) -> bool:
        own = desired.instance.incarnation
        if not 0 < own < desired.newer:
            return False  # not told yet which it has, or it is the newer one itself
        desired.error = Superseded(
            f"incarnation: {desired.instance.id!r} was taken over by {desired.newer}, newer than "
            f"{own}: another process has registered this id, so this one is registered no more"
        )
        self._end(desired, "superseded")
        return True

    def _check(self, desired: DesiredInstance) -> None:
        if desired.error is not None:
            raise desired.error
        if desired.has_ended or desired.state == "leaving":
            raise Rejected(
                f"{desired.instance.id!r} of {desired.instance.service!r} has been deregistered: "
                "register it again"
            )

    def _end(self, desired: DesiredInstance, state: RegistrationState) -> None:
        desired.state = state
        if self._instances.get(desired.key) is desired:
            del self._instances[desired.key]


def error_of(refused: Refused) -> WaypostError:
    """Make the error that a refusal stands for."""
    return ERRORS_BY_CODE.get(refused.code, Rejected)(refused.message)


def _command(desired: DesiredInstance) -> Register | RegisterChecked | Deregister:
    instance = desired.instance
    if desired.state == "leaving":
        return Deregister(instance.service, instance.id, instance.incarnation)
    if desired.is_still and desired.health != "draining":
        register = Register(instance, desired.session, "critical", WHY_STILL)
    else:
        register = Register(instance, desired.session, desired.health, desired.why)
    checks = checks_for(instance, desired.checks)
    return register if checks is None else RegisterChecked(register, checks)
