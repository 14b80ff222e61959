"""The simulation's event loop, which runs on virtual time.

A run has two phases. First, faults are injected while the invariants are checked. Then the faults
stop, and all machines or only a quorum are repaired. The cluster must then converge in time, with
one leader, no pending requests, and identical logs and states.

Events run in time order, and ties run in scheduling order. Nothing depends on a real clock, set
order or ``hash``.
"""

import heapq
from collections.abc import Callable, Iterable
from functools import partial

from simulator.attackers import ATTACKERS_EVERY, Attackers
from simulator.checkers.operations import Operation
from simulator.clients import HistoryRecorder, SimulatedClient
from simulator.cores import core_maker
from simulator.faults import inject, may_lose
from simulator.machine import CLUSTER, Machine
from simulator.marks import Marks
from simulator.network import Link, Network
from simulator.network_messages import (
    MemberMessage,
    PeerFrame,
    Reply,
    Request,
    SentSnapshot,
    SnapshotReceipt,
)
from simulator.operator import EVERY, Operator
from simulator.oracle import Oracle
from simulator.plan import MS, Plan, Task, stream
from simulator.quiescence import leaders, pending_requests, unconverged_reason
from simulator.trace import Trace
from simulator.violation import Violation
from simulator.watchers import WATCHED, WATCHERS_EVERY, SimulatedWatcher
from waypost._base.protocol.native.commands import Origin, decode_batch
from waypost._consensus.core.contract import FOREVER, KIND_BATCH, KIND_SEAL, Index, Nid, Ns
from waypost._consensus.core.election_timeout import TIMEOUT_FACTOR_MAX
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.catalog.snapshot_format import dump
from waypost._server.registry.writes.forwarding import HOLD_NS, RESPONSE_TIMEOUT_NS

Call = Callable[[Ns], None]

ELECTION: Ns = 150 * MS
"""The minimum election timeout. The other simulated delays are chosen relative to it."""
# Deadlines for electing a leader and for converging after the faults stop. Election timeouts may
# have grown during the faults, and a candidate waits up to twice its timeout.
LEADER_WITHIN: Ns = 4 * TIMEOUT_FACTOR_MAX * ELECTION
CONVERGED_WITHIN: Ns = 6 * TIMEOUT_FACTOR_MAX * ELECTION
SLOW_SYNCS = 20
"""How many syncs of a slow disk are added to those deadlines.

An epoch change, an election and a write each take up to three writes in a row, and each write may
wait for the previous sync.
"""
AWAIT_ABANDONED_EVERY = 8
"""One run in this many also waits for responses to abandoned requests."""
RESPONSE_DEADLINE_NS: Ns = HOLD_NS + 2 * RESPONSE_TIMEOUT_NS
"""Deadline for responding to an abandoned request. It covers the hold time and two timeouts."""
CHECK_EVERY: Ns = 10 * MS
"""Interval between convergence checks, which sets the resolution of the measured time."""
STEPS_MAX = 200_000
"""A run that exceeds this many steps is considered livelocked."""


class Simulation:
    """One run of a plan."""

    def __init__(self, plan: Plan, *, details: bool = False) -> None:
        setting = plan.setting
        seed = plan.seed
        self.now: Ns = 0
        self.plan = plan
        self.marks = Marks()
        self.trace = Trace(details=details)
        self.recorder = HistoryRecorder()
        self.convergence_ns: Ns = 0
        """How long the cluster took to converge after the faults stopped."""
        self._events: list[tuple[Ns, int, Call]] = []
        self._planned = 0
        self._endings: dict[int, Call] = {}
        self._machine_of_node: dict[Nid, int] = {}
        self._rng = stream(seed, "world")
        self._is_over = False
        # The reported age of a state assumes that clocks may drift but never stop.
        self._clocks_keep_time = all(fault.kind != "clock_stop" for fault in plan.faults)
        self._survivors: list[Machine] = []
        self.network = Network(setting, stream(seed, "network"), self._deliver)
        settings = Settings(
            election=ELECTION,
            heartbeat=setting.heartbeat,
            trailing_entries=setting.trailing,
            window_bytes=setting.window_bytes,
            append_bytes_max=setting.append_bytes,
        )
        count = setting.members + setting.spares
        nids = [1 + self._rng.randrange((1 << 32) - 1) for _ in range(count)]
        members = sorted(nids[: setting.members])
        peers = {nid: Machine.peer_of(nids.index(nid)) for nid in members}
        self.first_epoch = Epoch(CLUSTER, 1, setting.engine, peers, 1, members[0])
        self.oracle = Oracle(self.first_epoch)
        self.machines = [
            Machine(
                n,
                setting,
                stream(seed, f"machine {n}"),
                self,
                self.oracle,
                self.marks,
                settings,
                core_maker,
            )
            for n in range(count)
        ]
        for machine, nid in zip(self.machines, nids, strict=True):
            self._machine_of_node[nid] = machine.number
            machine.new_disk(nid)
        self.operator = Operator(self.machines, self.oracle, self.marks, stream(seed, "operator"))
        self._attackers = Attackers(self) if seed % ATTACKERS_EVERY == 3 else None
        self.watchers = [
            SimulatedWatcher(service, self.machines, stream(seed, f"watcher {n}"), self.marks)
            for n, service in enumerate(WATCHED)
        ]
        self.clients = [
            SimulatedClient(
                n,
                setting,
                [task for task in plan.tasks if task.client == n],
                stream(seed, f"client {n}"),
                self,
                self.marks,
                self.recorder,
            )
            for n in range(setting.clients)
        ]

    # Time

    def call(self, at: Ns, callback: Call) -> None:
        """Call a function at a given time."""
        self._planned += 1
        heapq.heappush(self._events, (at, self._planned, callback))

    def until_healed(self, at: Ns, callback: Call) -> None:
        """Call a function at a given time, or when the faults stop, whichever comes first."""
        self._planned += 1
        number = self._planned
        self._endings[number] = callback

        def end(now: Ns) -> None:
            if self._endings.pop(number, None) is not None:
                callback(now)

        self.call(at, end)

    def run(self) -> None:
        """Run both phases. A ``Violation`` or any exception from a node propagates."""
        for machine in self.machines:
            self.start(machine)
        for machine in self.machines:
            if machine.nid in self.first_epoch.members:
                machine.bootstrap(self.first_epoch)
        for client in self.clients:
            client.start()
        for fault in self.plan.faults:
            self.call(fault.at, lambda _, fault=fault: inject(self, fault))  # type: ignore[misc]
        self.call(EVERY, self._operate)
        self.call(0, self._watch)
        if self._attackers is not None:
            self.call(EVERY, self._attackers.act)
        self.call(self.plan.horizon, self._heal)
        events = self._events
        while events and not self._is_over:
            self.now, _, callback = heapq.heappop(events)
            callback(self.now)
            if self.trace.steps > STEPS_MAX:
                raise Violation("convergence", f"The run exceeded {STEPS_MAX} steps.")
        for watcher in self.watchers:
            watcher.catch_up()
        self._compare()
        if self._attackers is not None:
            self._attackers.check()

    # The network

    def post(self, source: int, target: Nid, parcel: object) -> None:
        """Send a message to the machine of node ``target``."""
        if self._attackers is not None and isinstance(parcel, MemberMessage | PeerFrame):
            self._attackers.captured.append(parcel)
        home = self._machine_of_node.get(target)
        if home is not None:
            self.network.send(self.now, source, home, parcel)

    def name_of(self, nid: Nid) -> str:
        """Return the name of a node, or "" if it no longer exists."""
        home = self._machine_of_node.get(nid)
        return "" if home is None else self.machines[home].name

    def incarnation_of(self, nid: Nid) -> int:
        """Return the incarnation number of a node's process, or 0 if it is not running."""
        home = self._machine_of_node.get(nid)
        return 0 if home is None else self.machines[home].incarnation

    def send(self, client: int, machine: int, request: Request) -> None:
        """Send a client's request."""
        self.network.send(self.now, len(self.machines) + client, machine, request)

    def respond(self, machine: int, reply: Reply) -> None:
        """Send a node's response to a client."""
        client = len(self.machines) + reply.client % 100
        self.network.send(self.now, machine, client, reply)

    def _deliver(self, at: Ns, source: int, target: int, parcel: object) -> None:  # noqa: ARG002
        def arrive(now: Ns) -> None:
            self.trace.step(now, target, parcel)
            if isinstance(parcel, Reply):
                self.clients[parcel.client % 100].reply(now, parcel)
            else:
                assert isinstance(
                    parcel, MemberMessage | PeerFrame | SentSnapshot | SnapshotReceipt | Request
                )
                self.machines[target].receive(now, parcel)

        self.call(at, arrive)

    def machine_of(self, nid: Nid) -> int | None:
        """Return the machine of a node, or None if the node no longer exists."""
        return self._machine_of_node.get(nid)

    # The machines

    def new_node(self, machine: Machine) -> None:
        """Give a machine an empty disk and a new node id."""
        self._machine_of_node.pop(machine.nid)
        nid = 1 + self._rng.randrange((1 << 32) - 1)
        self._machine_of_node[nid] = machine.number
        machine.new_disk(nid)
        machine.is_gone = False

    def start(self, machine: Machine) -> None:
        """Start a machine. If its disk is too damaged, start it as a new node."""
        if machine.is_up or machine.is_gone:
            return
        self.log_event(f"{machine.name} starts as node {machine.nid}")
        if not machine.start():
            if not may_lose(self, machine):
                raise Violation("recovery", f"{machine.name} cannot start from its disk.")
            self.oracle.record_data_loss(machine.nid)
            self.new_node(machine)
            machine.start()
        for other in self.machines:
            if other is not machine:
                self.restore_links(((machine.number, other.number), (other.number, machine.number)))

    def restore_links(self, links: Iterable[Link]) -> None:
        """Restore connections, unless another fault still cuts them."""
        for source, target in links:
            if self.network.is_cut(source, target) or self.network.is_cut(target, source):
                continue
            machine, other = self.machines[source], self.machines[target]

            def connect(now: Ns, machine: Machine = machine, other: Machine = other) -> None:
                if other.is_up:
                    machine.connection_changed(now, other.nid)

            self.call(self.now + 2 * MS, connect)

    def ended(self, machine: Machine) -> None:
        """Report a process exit to most of the other nodes, as a refused connection."""
        target = machine.number
        notified = [other.number for other in self.machines if self._rng.random() < 0.8]
        self.refuse_links([(source, target) for source in notified if source != target])

    def refuse_links(self, links: Iterable[Link]) -> None:
        """Refuse connections on these links, as happens after a process exit or at a firewall."""
        for source, target in links:
            if self.network.is_cut(source, target) or self.network.is_cut(target, source):
                continue
            self.marks.hit("connection refused")
            machine, nid = self.machines[source], self.machines[target].nid
            miss = partial(machine.connection_changed, nid=nid, is_gone=True)
            self.call(self.now + self._rng.randrange(1, 4 * MS), miss)

    def retired(self, machine: Machine) -> None:
        """Stop a removed node. Its machine returns later as a new node."""
        self.log_event(f"{machine.name} was removed and stops")
        self.marks.hit("removed node stopped")
        machine.end(power=False)
        machine.is_gone = True

        def rejoin_as_new_node(_: Ns) -> None:
            if machine.is_gone and may_lose(self, machine):
                self.oracle.record_data_loss(machine.nid)
                self.new_node(machine)
                self.start(machine)

        self.call(self.now + 100 * MS, rejoin_as_new_node)

    def status_changed(self, machine: Machine, status: MemberStatus) -> None:
        """Count and log a change of role, leader or epoch."""
        self.marks.hit(f"{status.epoch.engine} {status.role}")
        self.log_event(
            f"{machine.name} is {status.role} in {_ballot(status)}, commit {status.commit}, epoch "
            f"{status.epoch.number}{'' if status.started else ' (not started)'}"
        )

    def log_event(self, text: str) -> None:
        """Add a line to the run's event log."""
        self.trace.add(self.now, text)

    def _watch(self, now: Ns) -> None:
        for watcher in self.watchers:
            watcher.act()
        self.call(now + WATCHERS_EVERY, self._watch)

    def _operate(self, now: Ns) -> None:
        self.operator.try_next(now)
        for machine in self.machines:
            machine.do_regular_work()
        if self._clocks_keep_time:
            for machine in self.machines:
                machine.check_freshness()
        self.call(now + EVERY, self._operate)

    # The second phase

    def _heal(self, now: Ns) -> None:
        """Stop the faults, and repair either all machines or a quorum."""
        self._survivors = self._choose_survivors()
        chosen = " ".join(machine.name for machine in self._survivors)
        self.log_event(f"the faults stop, and {chosen} must converge")
        self.network.calm()
        self.operator.drop_changes()
        for machine in self.machines:
            machine.calm()
        endings, self._endings = list(self._endings.values()), {}
        for end in endings:
            end(now)
        for machine in self.machines:
            if machine in self._survivors:
                self.start(machine)
        if len(self._survivors) < len(self.machines):
            self._disable_others()
        links = [
            (a.number, b.number) for a in self._survivors for b in self._survivors if a is not b
        ]
        self.restore_links(links)
        for client in self.clients:
            client.end()
        count = self.plan.setting.clients
        probe = SimulatedClient(
            count,
            self.plan.setting,
            [Task(now + MS, count, "register", 0, 0, self._survivors[0].number)],
            stream(self.plan.seed, "probe"),
            self,
            self.marks,
            self.recorder,
        )
        self.clients.append(probe)
        probe.start()
        self.call(now + 2 * MS, lambda _: probe.end())  # Its request is in flight by then.
        self.call(now + CHECK_EVERY, self._check_convergence)

    def _is_sealing(self) -> bool:
        """Return True if a Seal may still commit, so the next epoch may need any machine."""
        commit = self.oracle.commit
        return any(
            entry.kind == KIND_SEAL and entry.index > commit
            for machine in self.machines
            for entry in machine.drive.newest.entries
        )

    def _choose_survivors(self) -> list[Machine]:
        """Choose the machines that must converge, either all or a quorum of the newest epoch."""
        oracle, epoch = self.oracle, self.oracle.epoch
        living = [m for m in self.machines if not m.is_gone]
        if self.plan.setting.heals == "all" or oracle.commit < epoch.first or self._is_sealing():
            return living
        members = [m for m in living if m.nid in epoch.members and not oracle.nodes[m.nid].has_lost]
        if self._rng.random() < 0.6:  # Exclude the current leader to force an election.
            members.sort(key=lambda machine: machine is self.operator.leader())
        core = members[: len(epoch.members) // 2 + 1]
        return core if 2 * len(core) > len(epoch.members) else living

    def _disable_others(self) -> None:
        """Keep the remaining machines down, stalled or partly partitioned until the end."""
        self.marks.hit("only a quorum repaired")
        for machine in self.machines:
            if machine in self._survivors:
                continue
            fault = self._rng.choice(("down", "down", "stalled", "partitioned", "partitioned"))
            self.log_event(f"{machine.name} stays {fault}")
            if fault == "down":
                machine.end(power=False)
                machine.is_gone = True
                continue
            self.start(machine)
            if fault == "stalled":
                machine.stalled_until = FOREVER
                continue
            for other in self._survivors:
                # A machine with a one-way link can disrupt the cluster but cannot help it.
                source, target = machine.number, other.number
                links = [(source, target), (target, source)]
                self.network.cut_links(self._rng.choice((links, links[:1], links[1:])))

    def _check_convergence(self, now: Ns) -> None:
        """Check whether the cluster has converged."""
        since = now - self.plan.horizon
        slack = SLOW_SYNCS * self.plan.setting.slow_sync
        why = unconverged_reason(self._survivors, self.clients, self.oracle, is_slow=slack > 0)
        if not why:
            self.convergence_ns = self.convergence_ns or since
            unanswered = (
                pending_requests(self._survivors)
                if self.plan.seed % AWAIT_ABANDONED_EVERY == 0
                else ""
            )
            if not unanswered:
                self._is_over = True
                return
            if since > self.convergence_ns + RESPONSE_DEADLINE_NS + slack:
                raise Violation(
                    "response", f"{since // MS} ms after the faults stopped, {unanswered}."
                )
        leading = leaders(self._survivors, self.oracle)
        if since > LEADER_WITHIN + slack and leading != 1:
            raise Violation(
                "convergence",
                f"{since // MS} ms after the faults stopped, there are {leading} leaders.",
            )
        if since > CONVERGED_WITHIN + slack and not self.convergence_ns:
            raise Violation("convergence", f"{since // MS} ms after the faults stopped, {why}.")
        self.call(now + CHECK_EVERY, self._check_convergence)

    # The end

    def _compare(self) -> None:
        """Check that converged machines with equal logs have equal states."""
        for machine in self._survivors:
            process = machine.process
            if process is not None and process.applied == self.oracle.commit:
                data = b"".join(dump(process.catalog))
                self.oracle.effects.state(machine.nid, process.applied, data)
        self.marks.hit("entries committed", self.oracle.commit)
        self.marks.hit("epochs started", self.oracle.epoch.number - 1)
        self.trace.add(self.now, f"the cluster converged with {self.oracle.commit} entries")

    def history(self) -> list[Operation]:
        """Return the client history, resolving writes of unknown outcome from the log."""
        places: dict[Origin, Index] = {}
        for entry in self.oracle.shadow:
            if entry.kind == KIND_BATCH and entry.payload:
                for origin in decode_batch(entry.payload).origins:
                    if origin is not None:
                        places.setdefault(origin, entry.index)
        return self.recorder.settled(places)


def _ballot(status: MemberStatus) -> str:
    ballot = status.ballot
    return f"({ballot.epoch},{ballot.round},{ballot.node})"
