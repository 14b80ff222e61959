"""Simulated attackers that forge peers, replay frames and misuse ids and tokens.

The attacks run against the production authentication code for peers and clients. TLS is not
simulated. Instead, each connection carries the credentials that its handshake would have
established, and attackers may read the traffic of real nodes.

The oracle detects forged messages that get through. Writes are checked against the committed log at
the end.
"""

from typing import Final

from msgspec.structs import replace

from simulator.machine import Machine
from simulator.network_messages import MemberMessage, PeerFrame
from simulator.plan import MS, stream
from simulator.process import Process
from simulator.violation import Violation
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.commands import (
    AdmitNode,
    Attach,
    Command,
    Deregister,
    Detach,
    OperatorValues,
    Outcome,
    Override,
    PutIdentity,
    PutInvite,
    Refused,
    Register,
    RevokeIdentity,
    Secure,
    SetHealth,
    decode_batch,
)
from waypost._consensus.core.contract import KIND_BATCH, Ns
from waypost._consensus.epochs.peer_messages import EpochKnown
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost._server.pki.node_keys import PeerCredentials, require_secret
from waypost._server.registry.auth.principals import OperatorPrincipal, Principal
from waypost.errors import Denied, Invalid, Unauthenticated, WaypostError
from waypost.model import Instance
lazy from simulator.simulation import Simulation

ATTACKERS_EVERY: Final = 4
"""One seed in this many includes attackers. The other seeds run without authentication."""
_PAUSE: Final[Ns] = 15 * MS
"""Time between attacker actions. It is short enough that several occur during each election."""
_FINGERPRINT: Final = "ours"
_CREDENTIALS: Final = (
    PeerCredentials(),
    PeerCredentials(b"attacker", "another"),
    PeerCredentials(b"attacker", _FINGERPRINT),
)
"""Attacker credentials with no secret, another cluster's secret, and a stolen secret."""
_OWNER, _THIEF, _REVOKED = _NAMES = ("owner", "thief", "revoked")
"""Each name serves as an identity, its token and the only service that it may register."""
_SESSION: Final = session_of(_OWNER, "known")
_INVITE: Final = b"known"


class _IgnoredOutcome:
    """The owner of the writes whose results do not matter."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Ignore the outcomes."""

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Ignore the failure."""


class Attackers:
    """The attackers of one run, and the admin and client that they target."""

    def __init__(self, simulation: Simulation) -> None:
        self.captured: list[MemberMessage | PeerFrame] = []
        self._simulation = simulation
        # The stream name is part of the seed, so renaming it would change every run with attackers.
        self._rng = stream(simulation.plan.seed, "strangers")
        self._seq = 0
        self._acknowledged: set[int] = set()

    def act(self, now: Ns) -> None:
        """Perform one action on a node, and reschedule until the faults stop."""
        if now >= self._simulation.plan.horizon:
            return
        self._simulation.call(now + _PAUSE, self.act)
        machine = self._rng.choice(self._simulation.machines)
        process = machine.process
        if process is None or machine.is_paused:
            return
        process.at(machine.clock.read(now))
        try:
            if self._rng.random() < 0.3:
                self._pose_as_peer(now, machine, process)
            else:
                self._write(process)
                machine.settle()
        except (Invalid, Denied, Unauthenticated) as error:
            self._simulation.marks.hit(f"attack rejected: {getattr(error, 'field', error.code)}")

    def _pose_as_peer(self, now: Ns, machine: Machine, process: Process) -> None:
        epoch = process.member.status.epoch
        others = sorted(epoch.members.keys() - {machine.nid})
        if not others:
            return
        nid, credentials = self._rng.choice(others), self._rng.choice(_CREDENTIALS)
        require_secret(credentials, _FINGERPRINT)
        process.catalog.trust.validate_peer(nid, credentials.key, epoch.members)
        if self.captured and self._rng.random() < 0.5:
            replayed = self._rng.choice(self.captured)
            machine.receive(now, replace(replayed, source=nid, target=machine.nid))
        else:
            forged = replace(epoch, number=epoch.number + 1, members={nid: epoch.members[nid]})
            machine.receive(now, MemberMessage(nid, machine.nid, EpochKnown(forged, True)))

    def _write(self, process: Process) -> None:
        admin, choice = OperatorPrincipal(process.writes), self._rng.choice
        if not process.catalog.trust.is_secured:
            allow = [PutIdentity(n, Grants(register=(n,)), sha256_of(n)) for n in _NAMES]
            first: list[Command] = [Secure(_FINGERPRINT), PutInvite(_INVITE, "", 60_000), *allow]
            admin.offer(first, _IgnoredOutcome(), 1, "admin")
            return
        match choice(("owner", "replay", "steal", "forestall", "revoked", "invite")):
            case "owner" | "replay" as kind:
                self._seq += kind == "owner"
                seq = max(1, self._seq - (self._rng.randrange(3) if kind == "replay" else 0))
                attach = Attach(_SESSION, process.name, 60_000, 60_000)
                self._offer(process, _OWNER, [attach, _register(_OWNER, seq, _SESSION)], seq)
            case "steal":
                attempts: list[Command] = [
                    _register(_OWNER, 0),
                    Deregister(_OWNER, "i"),
                    SetHealth(_OWNER, "i", "draining"),
                    Override(_OWNER, "i", OperatorValues(enabled=False)),
                    Detach(_SESSION),
                ]
                self._offer(process, _THIEF, [choice(attempts)], self._seq)
            case "forestall":  # Try to make the owner's next write look like a retry.
                self._offer(process, _THIEF, [_register(_THIEF, 0)], self._seq + 1)
            case "revoked":
                if self._rng.random() < 0.2:
                    admin.offer([RevokeIdentity(_REVOKED)], self, 0)
                self._offer(process, _REVOKED, [_register(_REVOKED, self._seq)], self._seq)
            case _:
                admin.offer([AdmitNode(self._rng.randbytes(4), "x", invite=_INVITE)], self, 0)

    def _offer(self, process: Process, name: str, commands: list[Command], seq: int) -> None:
        principal = Principal(process.writes, sha256_of(name))
        principal.require(commands)
        principal.offer(commands, self if name == _OWNER else _IgnoredOutcome(), seq, "known")

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        if request_id and not isinstance(outcomes[-1], Refused):
            self._acknowledged.add(request_id)

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Ignore the failure, because no client waits for these writes."""

    def check(self) -> None:
        """Raise ``Violation`` if the committed log shows that an attack succeeded."""
        catalog, written = Catalog(), set[int]()
        for entry in self._simulation.oracle.shadow:
            if entry.kind != KIND_BATCH or not entry.payload:
                continue
            applied = apply_entry(catalog, entry.index, decode_batch(entry.payload))
            for change in applied.entry.unpacked([_OWNER]):
                written.add(int(change.record.instance.version))
                if change.by not in ("", _OWNER):
                    raise Violation(
                        "attackers", f"Identity {change.by} changed the owner's instance."
                    )
            if catalog.service(_REVOKED) and _REVOKED not in catalog.identities.by_name:
                raise Violation(
                    "attackers", f"Entry {entry.index} applied a write by a revoked identity."
                )
        if lost := self._acknowledged - written:
            raise Violation("attackers", f"The owner's write {min(lost)} never took effect.")
        if len(catalog.trust.admitted) > 1:
            raise Violation("attackers", "One invite admitted several machines.")
        self._simulation.marks.hit("writes under attack", len(written))


def _register(service: str, version: int, session: str = "") -> Register:
    return Register(Instance(service, "i", "10.0.0.1", 80, version=str(version)), session)
