"""The software of one simulated node, from its start to its end.

The shipped ``Driver`` carries out the steps of the shipped ``Member``, as in a real node.  This
module provides the driver's environment and the state machine.  Everything that leaves the process
goes through its ``ProcessEnvironment``, and the oracle checks every step before it is carried out.

All times here are those of the machine's own clock.  Nothing here survives the process.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from simulator.clocks import VirtualTimers
from simulator.connections import SimulatedConnections
from simulator.marks import Marks
from simulator.network_messages import Reply, Request
from simulator.oracle import Oracle
from simulator.plan import MS
from simulator.request_handling import Requests
from simulator.token_check import ProcessHistory
from waypost._consensus.core.contract import Boot, Done, Index, Nid, Ns, Snap, Token, Write
from waypost._consensus.core.epoch import Peer
from waypost._consensus.core.settings import Settings
from waypost._consensus.driver import Driver
from waypost._consensus.epochs.member import MakeCore, Member, MemberStatus, Step
from waypost._consensus.epochs.peer_messages import InEpoch, PeerMessage
from waypost._protocol.commands import decode_batch
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.registry.reads.linearizable import LinearizableReads
from waypost._server.registry.reads.watches import Watches
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.queue import WriteQueue
from waypost._server.registry.writes.replica import Replica

DIGEST_EVERY = 16
CUT_OFF: Ns = 1000 * MS
CHANGES: Token = -(1 << 60)
"""Tokens from here downwards are changes of epochs, which the oracle must not take for reads."""
_encoder = msgspec.msgpack.Encoder()


class ProcessEnvironment(Protocol):
    """What a process needs from the machine that it runs on."""

    def send(self, target: Nid, message: PeerMessage) -> None:
        """Send a message to another node."""
        ...

    def send_snapshot(self, target: Nid, index: Index) -> None:
        """Send the newest snapshot to another node."""
        ...

    def send_frame(self, target: Nid, kind: int, body: bytes) -> bool:
        """Send a frame on a connection to another node; returns False if there is none."""
        ...

    def call_later(self, delay: Ns, what: Callable[[Ns], None]) -> None:
        """Call a function after a delay, if this process still runs then."""
        ...

    @property
    def is_writing(self) -> bool:
        """Whether the disk has anything to write."""
        ...

    def submit(self, write: Write) -> None:
        """Give a write to the disk."""
        ...

    def reply(self, reply: Reply) -> None:
        """Answer a client."""
        ...

    def load(self, index: Index) -> None:
        """Start to load a snapshot; ``loaded`` follows."""
        ...

    def take_snapshot(self, snap: Snap, data: bytes) -> None:
        """Start to write a snapshot; ``snapshot_kept`` follows when it is durable."""
        ...

    def world_now(self) -> Ns:
        """The time of the world, which no node knows.  It is for the oracle."""
        ...

    def observe(self, status: MemberStatus) -> None:
        """Report a change of role, leader or epoch."""
        ...


class WatchedMember(Member):
    """A member that shows each step to the oracle before the driver gets it."""

    watch: Callable[[Step], None]

    def ready(self) -> Step | None:
        """Return the next step."""
        step = super().ready()
        if step is not None:
            self.watch(step)
        return step


class Process:
    """One process: a member, its driver, a replica and the requests of clients."""

    def __init__(
        self,
        nid: Nid,
        name: str,
        environment: ProcessEnvironment,
        oracle: Oracle,
        marks: Marks,
        *,
        boot: Boot,
        life: ProcessHistory,
        catalog: Catalog,
        now: Ns,
        lineage: int,
        make_core: MakeCore,
        draw: Callable[[], float],
        settings: Settings,
        snapshot_every: int,
    ) -> None:
        self.nid = nid
        self.life = life
        self.is_retired = False
        self._environment = environment
        self._oracle = oracle
        self._marks = marks
        self._replica = Replica(catalog)
        self.watches = Watches(catalog)
        self.is_publishing = False
        """Whether watchers are being sent the changes of one entry, which are never coalesced."""
        self.name = name
        self.is_stopping = False  # a simulated process only crashes
        self.now = now
        """The time on the machine's clock."""
        self._timers = VirtualTimers(lambda: self.now, self._call_later)
        self.writes = WriteQueue(self._replica, lambda: self.now, lambda: 0, self._timers)
        self.writes.forwarding.send = environment.send_frame
        self.offer = self.writes.offer
        self.operator_keys: tuple[bytes, ...] = ()
        self._heard: dict[str, Ns] = {}
        self._fresh: Ns = 0
        self._connections = SimulatedConnections(self, draw, marks)
        self._connections.liveness.reconcile(now)
        self._has_space = True
        self._snapshot_at = boot.snap.index
        self._snapshot_every = snapshot_every
        self._is_snapshotting = False
        self.is_receiving_snapshot = False
        """Whether a snapshot from another node is being written to this disk."""
        self._last_change = CHANGES
        self.rounds = LinearizableReads(self.barrier, self._timers)
        self._pending_reads: dict[Token, Index] = {}  # reads, with the commit index at their start
        self.requests = Requests(self, oracle, marks, environment.reply)
        self.member = WatchedMember(
            nid,
            boot,
            lineage=lineage,
            applied=boot.snap.index,
            now=now,
            make_core=make_core,
            draw=draw,
            settings=settings,
        )
        self.member.watch = self._watch
        self.driver = Driver(self.member, self, self, applied=boot.snap.index, pump=_nothing_more)

    @property
    def catalog(self) -> Catalog:
        """The state."""
        return self._replica.catalog

    @property
    def applied(self) -> Index:
        """The index of the last applied entry."""
        return self.driver.applied

    @property
    def is_taking_snapshot(self) -> bool:
        """Whether a snapshot is being written or loaded."""
        return self._is_snapshotting or self.is_receiving_snapshot or self.driver.is_loading

    # Input

    def at(self, now: Ns) -> Member:
        """Set the time and return the member for an input; the caller then calls ``run``."""
        self.now = now
        return self.member

    def tick(self, now: Ns) -> None:
        """Handle the member's timer if it is due."""
        if now >= self.member.deadline:
            self.at(now).tick(now)

    def do_regular_work(self, now: Ns) -> None:
        """Do the regular work of a node."""
        self.now = now
        self._connections.tick()
        self.writes.tick(now)

    def set_disk_space(self, ok: bool) -> None:
        """Say whether the disk has room."""
        self._has_space = ok
        self.member.set_disk_space(ok)

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """The process of another node has ended, so what was last sent to it may be lost."""
        self.now = now
        self.member.peer_ended(now, nid)
        if nid == self.leader_nid:
            self.writes.forwarding.leader_lost()

    def receive(self, now: Ns, src: Nid, name: str, message: PeerMessage) -> None:
        """Handle a message about the log from another node."""
        self.now = self._heard[name] = now
        self.member.receive(now, src, message)

    def take(self, now: Ns, src: Nid, kind: int, body: bytes) -> None:
        """Handle a frame about writes from another node."""
        self.now = now
        self.writes.take(src, kind, body)

    def request(self, now: Ns, request: Request) -> None:
        """Handle a client's request."""
        self.now = now
        self.requests.take(request)

    def change(self, now: Ns, engine: str, members: dict[Nid, Peer], first_leader: Nid) -> None:
        """Propose another epoch for the operator.  Raises what ``Member.change`` raises."""
        self.now = now
        self._last_change -= 1
        token = self._last_change
        self.member.change(now, engine, members, first_leader, {}, token)
        self._oracle.tokens.asks(self.life, token)

    def snapshot_kept(self, now: Ns, compact_to: Snap) -> None:
        """A snapshot is durable, and the log up to ``compact_to`` may be dropped."""
        self.now = now
        self._is_snapshotting = False
        self.member.compact(compact_to)

    def run(self) -> None:
        """Do everything that is due now."""
        self.driver.run(self.now)
        self._timers.run()

    def _watch(self, step: Step) -> None:
        """Let the oracle check a step of the member."""
        oracle, life = self._oracle, self.life
        if step.restore is not None:
            oracle.is_snapshot(self.nid, step.restore)
            life.handed = step.restore.index
        for done in step.done:
            oracle.tokens.answers(life, done)
        if step.entries:
            status, now = self.member.status, self._environment.world_now()
            for entry in step.entries:
                oracle.hands_out(now, life, entry, status.ballot)
            oracle.moved(life, status.commit)
        for token, index in step.reads:
            oracle.tokens.confirms(life, token, index, self._pending_reads.pop(token))
        for token in step.reads_failed:
            del self._pending_reads[token]
            oracle.tokens.fails_read(life, token)

    # The driver's environment

    def send(self, messages: tuple[tuple[Nid, PeerMessage], ...]) -> None:
        """Send messages to other nodes."""
        for target, message in messages:
            if type(message) is InEpoch:
                self._oracle.sends(self.nid, message.message)
            self._environment.send(target, message)

    def write(self, write: Write) -> None:
        """Give a write to the disk."""
        self._environment.submit(write)

    def send_snapshot(self, nid: Nid, index: Index) -> None:
        """Send the newest snapshot."""
        self._environment.send_snapshot(nid, index)

    def load(self, snap: Snap) -> None:
        """Start to load a snapshot."""
        self._environment.load(snap.index)

    def loaded(self, now: Ns, catalog: Catalog) -> None:
        """Continue with a loaded state."""
        self.now = now
        self._marks.hit("snapshot installed")
        self._replica.catalog = catalog
        self.watches.replace(catalog)
        self._connections.liveness.reconcile(now)
        self._snapshot_at = self.life.applied = self.driver.loading
        self.driver.loaded(now, catalog.revision)

    def moved(self, status: MemberStatus) -> None:
        """Report a change of role, leader or epoch."""
        if status.role == "leader":
            self._oracle.leads(self.nid, status.ballot)
        if status.epoch.number:
            self._oracle.is_epoch(self.nid, status.epoch)
        self._oracle.moved(self.life, status.commit)
        self._environment.observe(status)

    def changed(self, status: MemberStatus) -> None:  # noqa: ARG002
        """Let waiting writes go to the new leader."""
        if self.writes.changed(self):
            self._connections.liveness.leads(self.now)

    def change_answered(self, done: Done) -> None:
        """Count the answer.  The operator tries again if necessary."""
        self._marks.hit(f"change {done.what}")

    def not_committed(self, done: Done) -> None:
        """Answer the writes of a batch that was not committed."""
        self._marks.hit(f"proposal {done.what}")
        is_in_doubt = done.what == "unknown"
        error = refusal(None, is_writable=self._has_space, is_in_doubt=is_in_doubt)
        self.writes.refused(done.token, error, is_certain=not is_in_doubt)

    def read_failed(self, token: Token) -> None:
        """Fail the reads that could not be confirmed."""
        self.rounds.refused(token, refusal(None, is_writable=self._has_space, is_in_doubt=False))

    def not_applied(self, error: Exception) -> None:
        """End the run: an entry could not be applied."""
        raise error

    def retired(self) -> None:
        """Tell the machine to end this process."""
        self.is_retired = True

    def settled(self) -> None:
        """Do what follows after all steps."""
        self.writes.settled()
        self.requests.serve_parked()
        self._maybe_snapshot()

    def _call_later(self, delay: Ns, what: Callable[[], None]) -> None:
        def do(now: Ns) -> None:
            self.now = now
            what()

        self._environment.call_later(delay, do)

    # What ``Liveness`` needs to know

    def now_ns(self) -> Ns:
        """The present time."""
        return self.now

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has not heard from a majority for a while."""
        self._fresh = max(self._fresh, self.member.status.fresh)
        return self.now - self._fresh > CUT_OFF

    def heard_ns(self, name: str) -> Ns:
        """When another node was last heard from."""
        return self._heard.get(name, 0)

    def move_clients(self) -> None:
        """Count it: simulated clients find another node by themselves."""
        self._marks.hit("clients told to move")

    # The log, as ``WriteQueue`` sees it

    @property
    def is_busy(self) -> bool:
        """Whether the disk is writing."""
        return self._environment.is_writing

    @property
    def can_append(self) -> bool:
        """Whether this node leads."""
        return self.driver.status.role == "leader"

    @property
    def leader_nid(self) -> Nid:
        """The leader; 0 if none is known."""
        return self.driver.status.leader

    def append(self, payload: bytes, token: Token) -> None:
        """Propose an entry."""
        self._oracle.tokens.asks(self.life, token, payload)
        self.member.append(self.now, payload, token)
        self.driver.run(self.now)

    def barrier(self, token: Token) -> None:
        """Ask for a read index."""
        self._oracle.tokens.asks(self.life, token)
        self._pending_reads[token] = self._oracle.commit
        self.member.read(self.now, token)
        self.driver.run(self.now)

    # The state machine

    def committed(self, index: Index, payload: bytes | memoryview, token: Token) -> None:
        """Apply a batch."""
        oracle, replica = self._oracle, self._replica
        oracle.applies(self.life, index, payload)
        applied = replica.committed(index, payload, token)
        self.is_publishing = True
        self.watches.publish(applied.entry)
        self.is_publishing = False
        self._connections.applied(applied)
        if oracle.effects.record_outcomes(self.nid, index, _effect_of(applied)):
            oracle.effects.record_writes(decode_batch(payload).origins, applied, index)
        if index % DIGEST_EVERY == 0:
            oracle.effects.state(self.nid, index, b"".join(dump(replica.catalog)))

    def caught_up(self, token: Token) -> None:
        """Answer the linearizable reads that share this token."""
        self.rounds.caught_up(token)

    # Snapshots

    def snapshot(self) -> bool:
        """Take a snapshot now, if there is anything new and it is durable."""
        index = self.applied
        if self.is_taking_snapshot or index <= self._snapshot_at:
            return False
        if index > self.member.status.durable:
            self._marks.hit("snapshot waits for the disk")
            return False
        data = b"".join(dump(self.catalog))
        self._oracle.effects.state(self.nid, index, data)
        snap, _ = self.driver.capture()
        self._oracle.is_snapshot(self.nid, snap)
        self._is_snapshotting = True
        self._snapshot_at = index
        self._environment.take_snapshot(snap, data)
        return True

    def _maybe_snapshot(self) -> None:
        if self.applied - self._snapshot_at >= self._snapshot_every:
            self.snapshot()


def _nothing_more() -> bool:
    """Return False: nothing is left to do when no step is due."""
    return False


def _effect_of(applied: Applied) -> bytes:
    """Encode everything about an entry that can be noticed from outside."""
    return _encoder.encode((applied.outcomes, applied.entry))
