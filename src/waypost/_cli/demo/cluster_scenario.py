"""The scenario of ``waypost demo cluster``.

All steps run under load. A consumer calls a service that it discovers through the registry. To
detect lost or repeated writes, a writer registers new instances at a fixed rate without waiting for
earlier writes (an open loop), and a watcher notes every change that it receives. Each step waits
for a condition and then checks its results.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

import waypost
from waypost._base.net.free_ports import free_ports
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._cli.demo.processes import DemoProcess, DemoProcesses, until, until_given
from waypost._cli.demo.screen import WINDOW_S, DemoScreen, ms_since
from waypost._cli.demo.traffic import Traffic
from waypost._client.admin import request_cluster
from waypost.errors import Unavailable, WaypostError

LEDGER: Final = "ledger"

# The number of writes per second. With one write every 10 ms, pauses can be measured to within 10
# ms.
RATE: Final = 100

# The timeout for one write, including retries. The timeout is much longer than a leader failover
# takes, so writes do not fail during a failover.
WRITE_S_MAX: Final = 15.0

SERVICE: Final = "hello"

# The lease duration of the providers. The lease is short, so if a failover broke a provider's
# session, the lease would expire during the demo and a check would fail.
LEASE_S: Final = 3

# How long to observe the system to confirm that it is stable. The consumer makes hundreds of calls
# in this time.
WATCHED_S: Final = 2.0

# The time after the leader is killed during which its last responses may still arrive. Writes that
# are acknowledged within this time do not show that the cluster has recovered.
LAST_RESPONSES_S: Final = 0.02

# The number of log entries by which a member may lag and still count as caught up. Some lag must be
# allowed, because a member is always a few entries behind while writes continue.
LAG_MAX: Final = 5

# The longest acceptable pause in writes during a failover. It allows several elections on a slow
# machine.
GAP_S_MAX: Final = 3.0

NEXT: Final = """
Next steps:
  waypost demo console                                               Kill the leader yourself
  waypost serve --name a --data-dir A --cluster a=H:P,b=H:P,c=H:P    Start a node on each machine
  waypost cluster status                                             Show the leader and the lag
  waypost cluster switch --engine paxos                              Switch the consensus engine
  waypost doctor                                                     Check for problems"""


class _LedgerWriter:
    """Registers instances of ``LEDGER``, and records which were acknowledged and when."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._registry = registry
        self.acknowledged: set[str] = set()  # The instance ids of the acknowledged writes.
        self.failed: list[str] = []
        self._times: list[float] = []
        self._is_over = False
        self._task = asyncio.create_task(self._write_all())

    async def stop(self) -> None:
        """Stop writing and wait for the writes in flight."""
        self._is_over = True
        await self._task

    def rate(self, span_s: float) -> float:
        """Return the acknowledged writes per second over the last ``span_s`` seconds."""
        since = time.monotonic() - span_s
        recent_max = int(4 * RATE * span_s)  # The factor allows for a burst after a pause.
        recent = [at for at in self._times[-recent_max:] if at >= since]
        return len(recent) / span_s

    def has_response_since(self, timestamp: float) -> bool:
        return bool(self._times) and self._times[-1] > timestamp

    def longest_gap_s(self, since: float) -> float:
        """Return the longest gap between two acknowledgments that ends after the time ``since``."""
        gaps = (later - earlier for earlier, later in pairwise(self._times) if later > since)
        return max(gaps, default=0.0)

    async def _write_all(self) -> None:
        began = time.monotonic()
        sent = 0
        async with asyncio.TaskGroup() as writes:
            while not self._is_over:
                while sent < (time.monotonic() - began) * RATE:
                    sent += 1
                    writes.create_task(self._write(f"entry-{sent}"))
                await asyncio.sleep(1 / RATE)

    async def _write(self, id: str) -> None:
        try:
            await self._registry.register(
                LEDGER, id=id, host="127.0.0.1", port=1, ttl=0, wait=WRITE_S_MAX
            )
        except WaypostError as error:
            self.failed.append(f"{id}: {error}")
        else:
            self.acknowledged.add(id)
            self._times.append(time.monotonic())


class _LedgerWatcher:
    """A background watcher that records the order in which writes arrive."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._watch = registry.watch(LEDGER)
        self.changes: list[tuple[int, str]] = []  # The revision and instance id of each write.
        self._task = asyncio.create_task(self._follow())

    async def stop(self) -> None:
        self._watch.close()
        await self._task

    def has_seen(self, ids: Collection[str]) -> bool:
        return set(ids) <= {id for _, id in self.changes}

    async def _follow(self) -> None:
        async for change in self._watch:
            self.changes.append((change.revision, change.record.instance.id))


def find_violations(changes: Sequence[tuple[int, str]], acknowledged: Collection[str]) -> str:
    """Check a sequence of (revision, id) changes against the acknowledged writes.

    Return a description of any repeated, missing or reordered changes, or an empty string.
    """
    counts = Counter(id for _, id in changes)
    repeated = sum(count > 1 for count in counts.values())
    missing = sum(id not in counts for id in acknowledged)
    revisions = [revision for revision, _ in changes]

    violations: list[str] = []
    if repeated:
        violations.append(f"{repeated} repeated")
    if missing:
        violations.append(f"{missing} missing")
    if revisions != sorted(revisions):
        violations.append("out of order")
    return ", ".join(violations)


async def run_cluster_scenario(
    screen: DemoScreen, processes: DemoProcesses, directory: str
) -> None:
    """Run the scenario. Raise ``DemoFailure`` if it cannot continue."""
    began = time.monotonic()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]
    scenario = _ClusterScenario(screen, processes, dict(zip("abcd", addresses, strict=True)))
    await scenario.begin()

    server = ",".join(addresses[:3])
    async with (
        waypost.connect(server, cache_dir=Path(directory) / "cache") as registry,
        waypost.connect(server, cache_dir=None, timeout=WRITE_S_MAX) as writing,
        waypost.connect(server, cache_dir=None) as watching,
    ):
        await scenario.go_on(registry, _LedgerWriter(writing), _LedgerWatcher(watching))

    screen.end(time.monotonic() - began, NEXT)


class _ClusterScenario:
    """The steps of the demo, and the state that they share.

    Each node's name is one letter, so a string such as "abc" lists several nodes. Nodes a, b and c
    form the cluster, and node d later replaces one of them. ``go_on`` sets the attributes that need
    a running cluster.
    """

    def __init__(
        self, screen: DemoScreen, processes: DemoProcesses, addresses: dict[str, str]
    ) -> None:
        self._screen = screen
        self._processes = processes
        self._addresses = addresses
        self._initial_members = ",".join(f"{name}={addresses[name]}" for name in "abc")

        # The process of each node that has been started and not replaced.
        self._members: dict[str, DemoProcess] = {}

        self._registry: waypost.Registry
        self._traffic: Traffic  # The consumer's continuous calls.

        # Registers instances of the service `LEDGER`, and notes which were acknowledged.
        self._writer: _LedgerWriter

        # Receives the writes to the service `LEDGER` through a watch.
        self._watcher: _LedgerWatcher

    async def begin(self) -> None:
        """Start three nodes and wait until they form a cluster."""
        self._screen.act("1. Start a three-node Raft cluster")
        began = time.monotonic()
        await asyncio.gather(*(self._start_member(name) for name in "abc"))
        state = await self._wait_for_members("abc")
        ready = ms_since(began)
        self._show(state)
        self._screen.measured("Time to form a new three-node cluster", ready)

    async def go_on(
        self, registry: waypost.Registry, writer: _LedgerWriter, watcher: _LedgerWatcher
    ) -> None:
        """Start the providers and the traffic, then run the remaining steps."""
        self._registry = registry
        self._writer = writer
        self._watcher = watcher

        providers = [f"hello-{number}" for number in (1, 2)]
        await asyncio.gather(
            *(
                self._processes.start_program(
                    name, "waypost._cli.demo.provider", self._server, SERVICE, name, str(LEASE_S)
                )
                for name in providers
            )
        )

        self._traffic = Traffic(registry.service(SERVICE, "round_robin"))

        try:
            async with self._traffic.running(self._screen.show(self._traffic, self._writes)):
                await self._check_shared_traffic()
                await self._kill_the_leader()
                for engine in ("paxos", "raft"):
                    await self._switch(engine)
                await self._replace_a_lost_disk()
                await self._verify_all_writes()
        finally:
            await self._writer.stop()
            await self._watcher.stop()

    async def _check_shared_traffic(self) -> None:
        await until(lambda: len(self._traffic.shares_since(0)) == 2, "calls to both providers")
        await until(lambda: self._writer.rate(WINDOW_S) > 0, "acknowledged writes")

        began = time.monotonic()
        await asyncio.sleep(WATCHED_S)
        shares = self._traffic.shares_since(began)

        self._screen.check(
            "One consumer calls two providers while the cluster commits "
            f"{self._writer.rate(WINDOW_S):.0f} writes/s, each stored on at least two nodes",
            len(shares) == 2 and not self._writer.failed,
        )
        self._screen.check_no_failure(self._traffic, "during this step", began)

    async def _kill_the_leader(self) -> None:
        screen = self._screen
        writer = self._writer
        before = await self._wait_for_leader()
        victim = self._members[before.leader]
        pid = victim.process.pid
        screen.act(f"2. Kill the leader, node {before.leader}, under load (kill -9 {pid})")

        killed = time.monotonic()
        self._processes.kill(victim)
        state = await self._wait_for_leader(but=before.leader)
        await until(
            lambda: writer.has_response_since(killed + LAST_RESPONSES_S), "an acknowledged write"
        )
        await asyncio.sleep(WATCHED_S)
        gap_s = writer.longest_gap_s(killed)

        screen.check(
            f"Node {state.leader} is the new leader, and writes paused for {gap_s * 1000:.0f} ms",
            gap_s < GAP_S_MAX and state.leader != before.leader,
        )
        screen.measured("Write pause after killing the leader", f"{gap_s * 1000:.0f} ms")
        await self._check_nothing_lost(killed)

        began = time.monotonic()
        await self._start_member(before.leader)
        await self._wait_for_members("abc")
        duration = ms_since(began)
        screen.narrate(f"Node {before.leader} restarted and caught up in {duration}")
        screen.measured("Time for a node to restart and catch up", duration)

    async def _switch(self, engine: str) -> None:
        screen = self._screen
        writer = self._writer
        before = await self._wait_for_leader()
        number = {"paxos": 3, "raft": 4}[engine]
        screen.act(f"{number}. Switch the running cluster from {before.engine} to {engine}")

        began = time.monotonic()
        state = await request_cluster(self._server, ClusterRequest("switch", engine=engine))
        done = time.monotonic()
        screen.narrate(f"The switch completed in {(done - began) * 1000:.0f} ms")

        await asyncio.sleep(WATCHED_S)
        gap_s = writer.longest_gap_s(began)

        screen.check(
            f"Epoch {state.epoch} ({state.engine}) replaced epoch {before.epoch} "
            f"({before.engine}), and node {state.leader} is the leader",
            state.engine == engine and state.epoch == before.epoch + 1,
        )
        screen.check(
            f"The longest pause between acknowledged writes was {gap_s * 1000:.0f} ms",
            0 < gap_s < GAP_S_MAX,
        )
        screen.measured(
            f"Write pause when switching from {before.engine} to {engine}", f"{gap_s * 1000:.0f} ms"
        )

        await self._check_nothing_lost(began)

    async def _replace_a_lost_disk(self) -> None:
        screen = self._screen
        processes = self._processes
        before = await self._wait_for_leader()
        lost = next(name for name in sorted(self._members) if name != before.leader)
        screen.act(f"5. Kill node {lost}, delete its data, and replace it with node d")

        began = time.monotonic()
        processes.kill(self._members.pop(lost))
        processes.wipe(lost)
        await self._start_member("d", "--join", self._addresses[before.leader], "--learner")
        screen.narrate(
            f"Node d (pid {self._members['d'].process.pid}) joined as a non-voting learner"
        )

        await self._replace(lost, "d")
        state = await self._wait_for_members("".join(sorted(self._members)))
        duration = ms_since(began)
        self._show(state)

        members = ", ".join(sorted(self._members))
        screen.check(
            f"The members are {members}, and the replacement took {duration}",
            state.epoch == before.epoch + 1,
        )
        screen.measured("Time to replace a lost node", duration)

        await asyncio.sleep(WATCHED_S / 2)
        await self._check_nothing_lost(began)

    async def _verify_all_writes(self) -> None:
        screen = self._screen
        writer = self._writer
        watcher = self._watcher
        screen.act("6. Verify all writes")

        await writer.stop()
        acknowledged = writer.acknowledged
        await until(lambda: watcher.has_seen(acknowledged), "the watcher to receive all writes")

        ids_by_node = [await self._ids_at(name) for name in sorted(self._members)]
        on_every_node = acknowledged.intersection(*ids_by_node)
        lost = acknowledged - on_every_node
        screen.check(
            f"All {len(acknowledged)} acknowledged writes are readable on each of the three nodes",
            not lost,
            f"{len(lost)} missing",
        )

        violations = find_violations(watcher.changes, acknowledged)
        screen.check(
            "A watcher received every write exactly once and in order", not violations, violations
        )

        counts = f"{len(acknowledged)}, {len(writer.failed)}, {len(lost)}"
        screen.measured("Writes acknowledged, failed, lost", counts)

    # Helpers

    async def _check_nothing_lost(self, began: float) -> None:
        acknowledged = set(self._writer.acknowledged)
        lost = acknowledged - await _ledger_ids(self._registry)

        self._screen.check(
            f"All {len(acknowledged)} acknowledged writes are present, and no write failed",
            not lost and not self._writer.failed,
            "; ".join([f"{len(lost)} lost", *self._writer.failed[:1]]),
        )
        self._screen.check_no_failure(self._traffic, "during this step", began)

    async def _ids_at(self, name: str) -> set[str]:
        """Return the ids of the writer's instances, as read through one node."""
        async with waypost.connect(self._addresses[name], cache_dir=None) as registry:
            return await _ledger_ids(registry)

    async def _start_member(self, name: str, *join_options: str) -> None:
        """Start a node with ``join_options``, or else as one of the initial members."""
        port = str(split_host_port(self._addresses[name])[1])
        options = ["--port", port, *(join_options or ("--cluster", self._initial_members))]
        self._members[name] = await self._processes.start_registry(*options, name=name)

    @property
    def _server(self) -> str:
        return ",".join(self._addresses[name] for name in self._members)

    async def _wait_for_leader(self, but: str = "") -> ClusterState:
        """Wait until a node other than ``but`` is the leader."""

        async def look() -> ClusterState | None:
            with suppress(Unavailable):
                state = await request_cluster(self._server, ClusterRequest("status"))
                if state.leader and state.leader != but:
                    return state
            return None

        return await until_given(look, "a leader")

    async def _replace(self, lost: str, newcomer: str) -> None:
        """Replace a member, retrying until the new node has caught up with the leader."""

        async def look() -> ClusterState | None:
            with suppress(Unavailable):
                return await request_cluster(
                    self._server, ClusterRequest("replace", name=lost, other=newcomer)
                )
            return None

        await until_given(look, f"node {newcomer} to become a member")

    async def _wait_for_members(self, names: str) -> ClusterState:
        """Wait until the cluster has a leader and exactly these voting members, all caught up."""

        async def look() -> ClusterState | None:
            state = await self._wait_for_leader()
            voting = [member for member in state.members if member.votes]
            is_settled = (
                state.released  # The epoch is no longer starting.
                and [member.name for member in voting] == list(names)
                and all(member.role != "away" for member in voting)
                # 'held' is the index of the last log entry that a member has stored.
                and all(state.commit - member.held <= LAG_MAX for member in voting)
            )
            return state if is_settled else None

        return await until_given(look, f"{', '.join(names)} to become the members")

    def _show(self, state: ClusterState) -> None:
        for member in state.members:
            pid = self._members[member.name].process.pid
            self._screen.narrate(f"Node {member.name} (pid {pid}) is listening on {member.address}")
        self._screen.narrate(
            f"Node {state.leader} is the leader ({state.engine}, epoch {state.epoch})"
        )

    def _writes(self) -> str:
        return f"{self._writer.rate(WINDOW_S):.0f} writes/s acknowledged"


async def _ledger_ids(registry: waypost.Registry) -> set[str]:
    result = await registry.resolve(LEDGER, health="any", consistency="linearizable")
    return {record.instance.id for record in result.records}
