"""Refuses requests when a node is overloaded, the least important ones first.

Deregistrations have priority over registrations, then come watches, then lists.  Each kind is
admitted while the commands that wait for their answer take less than its share of the limits.  A
renewal is always admitted, because it only stores the time.

Backups are limited, too: each keeps the state of one moment, so what changes during it is in memory
twice.
"""

from typing import Final, Literal

from waypost.errors import Overloaded

COMMANDS_WAITING_MAX: Final = 65_536
BYTES_WAITING_MAX: Final = 64 << 20
BACKUPS_MAX: Final = 2

Kind = Literal["deregister", "register", "watch", "list"]
_SHARE: Final[dict[Kind, float]] = {
    "deregister": 1.0,
    "register": 0.8,
    "watch": 0.6,
    "list": 0.5,
}


class Admission:
    """Refuses requests while too many commands wait."""

    def __init__(
        self,
        commands_max: int = COMMANDS_WAITING_MAX,
        bytes_max: int = BYTES_WAITING_MAX,
    ) -> None:
        self._limits = {
            kind: (int(commands_max * share), int(bytes_max * share))
            for kind, share in _SHARE.items()
        }
        self.shed: dict[Kind, int] = dict.fromkeys(_SHARE, 0)

    def admit(self, kind: Kind, commands: int, size: int) -> None:
        """Raise ``Overloaded`` if too many commands or bytes wait for a request of this kind."""
        commands_max, bytes_max = self._limits[kind]
        if commands < commands_max and size < bytes_max:
            return
        self.shed[kind] += 1
        raise Overloaded(
            f"{commands} commands ({size >> 10} KiB) are waiting, and the limit for a {kind} is "
            f"{commands_max} ({bytes_max >> 10} KiB): send it again after retry_after",
            retry_after=0.1 if kind == "deregister" else 1.0,
        )


class Backups:
    """The backups that clients are reading from this node, at any door."""

    __slots__ = ("open",)

    def __init__(self) -> None:
        self.open = 0

    def admit(self) -> None:
        """Raise ``Overloaded`` unless one more backup may begin."""
        if self.open >= BACKUPS_MAX:
            raise Overloaded(
                f"{self.open} snapshots are being read from this node, which is the limit: wait "
                "for them, or ask another node",
                retry_after=5.0,
            )
