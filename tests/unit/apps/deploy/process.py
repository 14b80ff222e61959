"""A deployed program on a simulated machine, as ``waypost run`` supervises it.

It follows ``waypost._apps.run.standing``. It reads its real confirmation and token, and the
real rules decide whether it may run, which nodes it knows, and whether it may register.
"""

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from unittest import mock

import msgspec

from tests.unit.apps.deploy.host import title_of
from waypost._base.os.machine_id import machine_id
from waypost._base.protocol.access.addresses import parse_addresses
from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.native import applications, standing
from waypost._base.protocol.native.applications import Confirmation
from waypost._client.lifecycle.claim import Claim
from waypost._client.link import remembered_members
from waypost.model import Instance, Record

if TYPE_CHECKING:
    from tests.unit.apps.deploy.supervised import SupervisedFleet, SupervisedHost

_LEASE_S = 10.0
_LIVE_INSTANCE = Record(
    Instance("", "", host="127.1.0.1", port=1), "passing", 0, "", False, "another", 1
)


class Replica(NamedTuple):
    """A replica or a timer of one version on one machine."""

    machine: str
    unit: str

    @property
    def program(self) -> str:
        return title_of(self.unit).split()[0]


class Process:
    """One start of a replica, or all runs of a timer.

    Attributes:
        instance_id: The id under which it registers, or "" unless it is a service.
        confirmation: The one that it has read last.
    """

    def __init__(self, fleet: SupervisedFleet, host: SupervisedHost, unit: str) -> None:
        self._fleet = fleet
        self.host = host
        self.replica = Replica(host.name, unit)
        self.program = self.replica.program
        self.is_timer = unit.endswith(".timer")

        service = unit.replace(".timer", ".service")
        command = host.setting(service, "ExecStart")
        self.version = command[command.index("--version") + 1]
        self.instance_id = command[command.index("--id") + 1] if "--id" in command else ""
        self._confirmation_file = Path(command[command.index("--confirmation") + 1])
        self._token_file = Path(host.setting(service, "LoadCredential")[0].partition(":")[2])
        self.confirmation: Confirmation | None = None

        self._credential: str | None = None
        self._is_copy = False
        self._claim = Claim(lambda _: self._note_original())
        self._start()

    @property
    def is_superseded(self) -> bool:
        own = self.confirmation
        return own is not None and self.host.verdicts.get(self.program) == own

    @property
    def is_working(self) -> bool:
        return not (self.is_superseded or self._is_copy)

    @property
    def has_valid_token(self) -> bool:
        return self._token in self._fleet.registry.tokens.values()

    @property
    def reaches_registry(self) -> bool:
        return self.host.is_connected and not self._nodes.isdisjoint(self._fleet.members)

    @property
    def may_be_registered(self) -> bool:
        return self.is_working and self.has_valid_token and self.reaches_registry

    def supervise(self, *, is_due: bool) -> None:
        """Ask the nodes if that is due, or if the process or its confirmation is new."""
        own = read_confirmation(self._confirmation_file)
        is_new = own != self.confirmation
        self.confirmation = own

        if self.is_timer and (is_due or is_new):
            self._start()
        if own and is_new:
            name, own_id = self.host.host_name, machine_id(self.host.root)
            self._is_copy = standing.is_copy(own, name, own_id) or own in self.host.unmasked
        if own and (is_due or is_new) and self._is_told_to_stop(own):
            self.host.verdicts[self.program] = own
        if self.may_be_registered:
            self._learn_members()

    def claims_id(self, *, is_held: bool) -> bool:
        """Return True if it registers now. ``is_held`` says whether another process has its id."""
        record = _LIVE_INSTANCE if is_held else None
        return self._claim.may_register(record, self._fleet.now_s, _LEASE_S, ("", 0))

    def _start(self) -> None:
        credential = self._token_file.read_text().strip().removeprefix("WAYPOST=")
        if credential != self._credential:  # A timer starts often, and nearly always with the same.
            self._credential = credential
            self._token, _, addresses = credential.partition("@")
            self._server = ConnectionString(addresses=parse_addresses(addresses), fingerprint="f")
            self._members = list(self._fleet.members if self.host.has_node else ())
            self._recall_nodes()
        elif self.host.has_node:
            self._learn_members()

    def _learn_members(self) -> None:
        if self._members != self._fleet.members:
            self._members = list(self._fleet.members)
            self._recall_nodes()

    def _recall_nodes(self) -> None:
        """Store the members that it has learned, if any, and read all nodes that it knows."""
        members = parse_addresses(",".join(self._members)) if self._members else ()
        cache = self.host.root / "var/cache" / self.program
        cache.mkdir(parents=True, exist_ok=True)

        with mock.patch.object(remembered_members, "unit_directory", return_value=cache):
            remembered_members.remember_members(self._server, members)
            self._nodes = set(map(str, remembered_members.known_addresses(self._server)))

    def _is_told_to_stop(self, own: Confirmation) -> bool:
        """Return True if any node that it knows and reaches says so, even a stale one."""
        hosts = self._fleet.connected if self.host.is_reachable else [self.host]
        records = [host.node_record for host in hosts if host.node_address in self._nodes]
        if self.reaches_registry and self._fleet.has_quorum:
            records.append(self._fleet.registry.record)

        return any(applications.supersession_of(record, own) for record in records if record)

    def _note_original(self) -> None:
        own = self.confirmation
        name, own_id = self.host.host_name, machine_id(self.host.root)
        if own and (own.machine, own.machine_id) != (name, own_id):
            self.host.unmasked.add(own)
            self._is_copy = True


def read_confirmation(file: Path) -> Confirmation | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Confirmation)
    except FileNotFoundError:
        return None
