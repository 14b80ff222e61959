"""One instance that a client wants registered, and how far its registration has come.

``DesiredState`` owns these objects, and moves them between these states:

    From                   To           When
    pending                registered   The registry acknowledges the instance.
    pending                disabled     Registration is switched off, so nothing will be sent.
    pending, registered    leaving      The provider deregisters the instance.
    pending, disabled      left         The provider deregisters it before anything was sent.
    leaving                left         The registry no longer has the instance.
    any active state       superseded   Another process takes over the instance's id.
    any active state       refused      The registry rejects a command permanently.
    any active state       left         The client is closed.

The states "left", "superseded" and "refused" are final. All others are active.
"""

from collections.abc import Mapping
from typing import Final, Literal

import msgspec

from waypost._client.provider.check import Check
from waypost._protocol.generated_ids import primary_id
from waypost._protocol.native.commands import Deregister, Register, RegisterChecked
from waypost.errors import WaypostError
from waypost.model import Health, Instance, Revision, SessionId

RegistrationState = Literal[
    "pending", "registered", "leaving", "left", "superseded", "refused", "disabled"
]
"""The state of a registration. See ``Registration.state``."""
HOST_TO_FIND: Final = "to-be-found"
"""A placeholder host, which is replaced by the local address of the first connection."""


class DesiredInstance:
    """The desired state of one instance, and the version that the registry has acknowledged."""

    __slots__ = (
        "acknowledged",
        "checks",
        "crash",
        "denial",
        "error",
        "has_been_sent",
        "has_default_host",
        "has_default_id",
        "health",
        "in_flight",
        "instance",
        "is_denial_final",
        "is_namespace_assumed",
        "missed_at",
        "name",
        "rival_incarnation",
        "session",
        "state",
        "version",
        "why",
        "why_unable",
    )

    def __init__(
        self,
        instance: Instance,
        session: SessionId,
        health: Health,
        checks: tuple[Check, ...] | None = None,
    ) -> None:
        # What the registry should store
        self.instance = instance
        """The instance to register.

        Its *incarnation* is a number that the registry increases with each new registration of the
        id. It is 0 until the registry has assigned it.
        """
        self.session = session
        """The session that keeps the instance registered, or "" for a permanent instance."""
        self.checks = checks
        """The complete list of health checks, or None if the provider never specified any."""
        self.health: Health = health
        self.why = ""
        """The provider's reason for ``health``."""
        self.why_unable = ""
        """Why the process cannot serve requests, such as a blocked event loop, or "" if it can.

        While there is a reason, the instance is reported as critical.
        """
        self.crash = ""
        """How the provider has crashed, for the deregistration. Empty after a planned stop."""

        # The parts that the client fills in once it is connected
        self.has_default_host = instance.host == HOST_TO_FIND
        self.has_default_id = False
        self.name = instance.service
        """The service's name as the program wrote it, which its checks send as ``Host``."""
        self.is_namespace_assumed = False
        """Whether the first connection must compute the full service name again from ``name``."""

        # The progress of sending. A command is due while ``version`` exceeds ``acknowledged``.
        self.version = 1
        """A counter that increases with every local change."""
        self.acknowledged = 0
        """The last ``version`` that the registry has stored, or 0 if it may lack the instance."""
        self.in_flight: Due | None = None
        """The command that awaits its outcome, if any."""
        self.has_been_sent = False
        """Whether a command was sent that may have registered the instance."""

        # What the registry has reported apart from the outcomes of commands
        self.missed_at: Revision = 0
        """The latest revision at which the instance was missing from the session, or 0.

        A response with this or an earlier revision does not show that the instance is registered.
        """
        self.rival_incarnation = 0
        """The incarnation under which another process has registered the same id, or 0."""

        # The result
        self.state: RegistrationState = "pending"
        self.error: WaypostError | None = None
        """The error that ended the registration, if any."""
        self.denial: WaypostError | None = None
        """The error for a permission that the token lacks, while the client keeps retrying."""
        self.is_denial_final = False
        """Whether such an error ends the registration instead, because a caller waits for it."""

    @property
    def key(self) -> tuple[str, str]:
        return self.instance.service, self.instance.id

    @property
    def has_ended(self) -> bool:
        """Whether the registration has reached a final state."""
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
    is_first: bool
    """Whether no earlier command can have registered the instance."""
