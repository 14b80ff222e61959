"""Random walks over a cluster of consensus cores, with a global invariant checker.

A walk reorders, drops and duplicates messages, cuts links, and crashes nodes with any prefix of
their pending writes. It also includes clocks that restart at random values, snapshots, leadership
transfers, full disks, corrupt entries and one disk that may have lost data. Finally, all faults are
healed and every operation must complete.

    python -m tests.unit.consensus.core.walk --engine raft --seconds 60 [--seed 7]
"""

import argparse
import random
import time
import zlib
from typing import Any

from waypost._consensus.core.contract import Ballot, Entry, HardState, Ready, SnapshotMeta
from waypost._consensus.core.entry import KIND_BATCH, KIND_SEAL, encode
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.messages import CoreMessage
from waypost._consensus.core.settings import Settings

from .hosts import Host, over_the_wire

MS = 1_000_000


class InvariantViolation(AssertionError):
    """The cluster violated a safety or liveness property."""


class CheckedHost(Host):
    """A host that compares its applied entries with those of the other hosts."""

    walk: Walk
    offset = 0

    def on_applied(self, entry: Entry) -> None:
        self.walk.check_applied(self, entry)


class Walk:
    """A random walk of one cluster, determined by a seed."""

    def __init__(self, engine: str, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.engine = engine
        self.seed = seed
        self.now = 1000 * MS
        self.size = rng.choice((1, 2, 3, 3, 3, 3, 4, 5, 5))
        self.settings = Settings(
            append_bytes_max=rng.choice((100, 300, 1 << 18)),
            window_bytes=rng.choice((200, 1000, 1 << 22)),
            uncommitted_bytes_max=rng.choice((500, 5000, 1 << 24)),
            suffix_bytes_max=rng.choice((500, 1 << 24, 1 << 24)),
            trailing_entries=rng.choice((0, 3, 10_000)),
            trailing_bytes=rng.choice((0, 300, 1 << 26)),
        )
        nids = rng.sample(range(1, 100), self.size)
        first_leader = rng.choice((0, nids[0]))
        number = rng.choice((1, 1, 3))
        first = 1 if number == 1 else 3
        peers = {nid: Peer(str(nid), "") for nid in nids}
        self.epoch = Epoch(1, number, engine, peers, first, first_leader)
        self.members = tuple(nids)
        ballot = Ballot(number, 1, first_leader) if first_leader else Ballot(number, 0, 0)
        hard = HardState(ballot, Ballot(number, 0, 0), first - 1)
        earlier: list[Entry] = []
        if first > 1:
            earlier = self._earlier_entries(first - 1)
        self.hosts: dict[int, CheckedHost] = {}
        for nid in nids:
            host = CheckedHost(nid, self.epoch, engine, self.settings, rng.random, hard)
            host.walk = self
            host.offset = rng.randrange(10_000) * MS
            host.disk.entries = list(earlier)
            self.hosts[nid] = host
        self.net: list[tuple[int, int, CoreMessage]] = []
        self.cuts: set[tuple[int, int]] = set()
        self.cuts_on_send = rng.random() < 0.5  # If true, messages in flight survive a cut.
        self.paused: set[int] = set()
        self.installs: list[tuple[int, int, int, int]] = []  # from, to, index, state
        self.snaps: dict[int, SnapshotMeta] = {}
        # The committed log, as the first node to apply each entry saw it.
        self.log: dict[int, tuple[int, Ballot, int]] = {}  # index: chain, ballot, request id
        self.states: dict[int, int] = {0: 0}
        self.commit_times: list[tuple[int, int]] = [(self.now, 0)]  # time, commit index
        self.leaders: dict[Ballot, int] = {}
        self.request_id = 0
        self.open: dict[int, int] = {}  # request id of a proposal: node
        self.responses: dict[int, str] = {}
        self.committed_ids: dict[int, int] = {}
        self.reading: dict[int, tuple[int, int]] = {}  # request id: node, lowest valid index
        self.promised: dict[int, Ballot] = {}
        self.sealed = 0
        self.corruptions = 0
        self.forgetful_nid = 0
        self.steps = 0
        self.weights = {
            "deliver": 60,
            "time": rng.choice((2, 5, 15)),
            "persist": rng.choice((5, 20, 40)),
            "propose": rng.choice((3, 10)),
            "read": 4,
            "drop": rng.choice((0, 2, 10)),
            "crash": rng.choice((0, 0.3, 1.5)),
            "restart": 3,
            "cut": rng.choice((0, 0.5, 1)),
            "reconnect": 1,
            "pause": rng.choice((0, 0.5)),
            "resume": 1,
            "snapshot": rng.choice((0, 0.5, 2)),
            "install": 2,
            "transfer": rng.choice((0, 0.3, 1)),
            "peer_ended": rng.choice((0, 0.3, 1)),
            "space": rng.choice((0, 0, 0.3)),
            "corrupt": rng.choice((0, 0, 0.5)),
            "seal": rng.choice((0, 0, 0, 0.05)),
            "election": rng.choice((0, 0, 1, 3)),
            "forget": rng.choice((0, 0, 0, 0.3)),
            "isolate": rng.choice((0, 0, 1, 2)),
        }
        for nid in nids:
            self._boot(nid, may_lead_first=True)

    def _earlier_entries(self, last: int) -> list[Entry]:
        entries: list[Entry] = []
        chain = 0
        for index in range(1, last + 1):
            kind = KIND_SEAL if index == last else KIND_BATCH
            entry = encode(index, Ballot(2, 1, 1), kind, b"", chain)
            entries.append(entry)
            chain = entry.chain
        return entries

    def fail(self, message: str) -> None:
        raise InvariantViolation(message)

    # Driving

    def clock(self, nid: int) -> int:
        return self.now + self.hosts[nid].offset

    def _boot(self, nid: int, *, may_lead_first: bool = False) -> None:
        host = self.hosts[nid]
        host.offset = self.rng.randrange(10_000) * MS
        host.boot(self.clock(nid), may_lead_first=may_lead_first)
        self._after(host)

    def _after(self, host: CheckedHost) -> None:
        now = self.clock(host.nid)
        for ready in host.drain(now):
            self._process(host, ready)
        self._check(host)

    def _process(self, host: CheckedHost, ready: Ready) -> None:
        for dst, message in ready.send:
            if dst == host.nid:
                self.fail(f"{dst} sends to itself")
            if not (self.cuts_on_send and (host.nid, dst) in self.cuts):
                self.net.append((host.nid, dst, over_the_wire(message)))
        for done in ready.done:
            self._completed(host, done.request_id, done.what, done.index)
        for request_id, index in ready.reads:
            node, read_floor = self.reading.pop(request_id)
            if index < read_floor:
                self.fail(
                    f"a read at {node} sees {index}, and {read_floor} was committed before it"
                )
        for request_id in ready.reads_failed:
            self.reading.pop(request_id)
        for dst, index in ready.send_snapshot:
            if index not in host.snapshots:
                self.fail(f"{host.nid} must send the snapshot at {index}, but does not have it")
            self.installs.append((host.nid, dst, index, host.snapshots[index]))
        if ready.restore is not None:
            self.check_state(host)

    def _completed(self, host: CheckedHost, request_id: int, outcome: str, index: int) -> None:
        if self.open.pop(request_id, 0) != host.nid:
            self.fail(f"{request_id} completed twice")
        self.responses[request_id] = outcome
        if outcome == "committed" and self.log.get(index, (0, None, 0))[2] != request_id:
            self.fail(f"{request_id} is not at {index}")
        if outcome in ("lost", "refused") and request_id in self.committed_ids:
            self.fail(f"{request_id} is {outcome}, but is at {self.committed_ids[request_id]}")

    def check_applied(self, host: CheckedHost, entry: Entry) -> None:
        """Check an applied entry against the committed log, and extend the log if it is new."""
        index = entry.index
        request_id = 0
        if len(entry.payload) >= 8:
            request_id = int.from_bytes(bytes(entry.payload[:8]), "big")
        applied = (entry.chain, entry.ballot, request_id)
        if index not in self.log:
            if self.log and index != max(self.log) + 1:
                self.fail(f"{index} is committed and {max(self.log)} was the last one")
            if self.sealed and index > self.sealed:
                self.fail(f"{index} is applied after the seal at {self.sealed}")
            self._check_quorum(entry)
            self.log[index] = applied
            self.states[index] = host.state
            self.commit_times.append((self.now, index))
            if request_id:
                if request_id in self.committed_ids:
                    self.fail(
                        f"{request_id} is at both {self.committed_ids[request_id]} and {index}"
                    )
                if self.responses.get(request_id) in ("lost", "refused"):
                    self.fail(f"{request_id} was {self.responses[request_id]} and is at {index}")
                self.committed_ids[request_id] = index
            if entry.kind == KIND_SEAL and entry.ballot.epoch == self.epoch.number:
                self.sealed = index
        elif self.log[index] != applied:
            self.fail(f"{host.nid} applies {applied} at {index}, and it was {self.log[index]}")
        self.check_state(host)

    def check_state(self, host: CheckedHost) -> None:
        if self.states.get(host.applied, host.state) != host.state:
            self.fail(f"{host.nid} has another state at {host.applied}")

    def _check_quorum(self, entry: Entry) -> None:
        if entry.index < self.epoch.first:
            return
        holders = 0
        for host in self.hosts.values():
            disk = host.disk
            has = entry.index <= disk.snap.index or disk.ballot_at(entry.index) == entry.ballot
            # A disk that lost acknowledged entries counts, because it recovers before it votes.
            holders += has or host.nid == self.forgetful_nid
        if holders <= self.size // 2:
            self.fail(f"{entry.index} of {entry.ballot} is committed and only {holders} hold it")

    def _check(self, host: CheckedHost) -> None:
        assert host.core is not None
        status = host.core.status
        if status.role == "leader":
            first = self.leaders.setdefault(status.ballot, host.nid)
            if first != host.nid:
                self.fail(f"two leaders in {status.ballot}")
        fresh = status.fresh - host.offset
        if status.fresh:
            if fresh > self.now:
                self.fail(f"{host.nid} is fresher than now")
            for when, commit in reversed(self.commit_times):
                if when < fresh:
                    if commit > host.applied:
                        self.fail(
                            f"{host.nid} claims to be fresh at {fresh} with {host.applied}, and "
                            f"{commit} was committed at {when}"
                        )
                    break

    # Steps

    def up(self) -> list[CheckedHost]:
        return [host for host in self.hosts.values() if host.core is not None]

    def step(self) -> None:
        self.steps += 1
        names = list(self.weights)
        name = self.rng.choices(names, list(self.weights.values()))[0]
        getattr(self, f"do_{name}")()

    def random_running_host(self) -> CheckedHost | None:
        hosts = [host for host in self.up() if host.nid not in self.paused]
        return self.rng.choice(hosts) if hosts else None

    def do_deliver(self) -> None:
        if not self.net:
            self.do_time()
            return
        window = min(len(self.net), self.rng.choice((1, 3, 30)))
        position = self.rng.randrange(window)
        src, dst, message = self.net[position]
        host = self.hosts[dst]
        if dst in self.paused:
            return
        if self.rng.random() > 0.05:
            del self.net[position]
        if host.core is None or (not self.cuts_on_send and (src, dst) in self.cuts):
            return
        host.core.receive(self.clock(dst), src, message)
        self._after(host)

    def do_drop(self) -> None:
        if self.net:
            del self.net[self.rng.randrange(len(self.net))]

    def do_time(self) -> None:
        choice = self.rng.random()
        hosts = [host for host in self.up() if host.nid not in self.paused]
        if choice < 0.7 and hosts:
            at = min(host.core.deadline - host.offset for host in hosts if host.core)
            self.now = min(max(self.now, at), self.now + 400 * MS)
        else:
            self.now += self.rng.choice((1, 5, 40)) * MS
        for host in hosts:
            if host.core and self.clock(host.nid) >= host.core.deadline:
                host.tick(self.clock(host.nid))
                self._after(host)

    def do_election(self) -> None:
        """Advance one node's clock until it starts an election."""
        host = self.random_running_host()
        if host is None or host.core is None or host.core.status.role == "leader":
            return
        ahead = max(0, host.core.deadline - self.clock(host.nid))
        if ahead >= 400 * MS:
            return
        host.offset += ahead
        self.commit_times = [(self.now, self.commit_times[-1][1])]
        host.tick(self.clock(host.nid))
        self._after(host)

    def do_isolate(self) -> None:
        """Disconnect a leader from all peers, or from all but one."""
        leaders = [host for host in self.up() if host.core and host.core.status.role == "leader"]
        if leaders:
            a = self.rng.choice(leaders).nid
            spared = self.rng.choice((a, *self.members))
            for b in self.members:
                if b not in (a, spared):
                    self.cuts |= {(a, b), (b, a)}
            for _ in range(self.rng.choice((0, 0, 2))):
                self.do_election()

    def do_persist(self) -> None:
        hosts = [host for host in self.up() if host.pending_writes]
        if hosts:
            host = self.rng.choice(hosts)
            host.persist(self.clock(host.nid), self.rng.randint(1, len(host.pending_writes)))
            self._after(host)

    def do_propose(self) -> None:
        leaders = [host for host in self.up() if host.core and host.core.status.role == "leader"]
        host = (
            self.rng.choice(leaders)
            if leaders and self.rng.random() < 0.9
            else self.random_running_host()
        )
        if host is None or host.core is None:
            return
        for _ in range(self.rng.choice((1, 1, 3))):
            self.request_id += 1
            self.open[self.request_id] = host.nid
            payload = self.request_id.to_bytes(8, "big") + bytes(self.rng.randrange(120))
            host.core.propose(self.clock(host.nid), payload, self.request_id)
        if self.rng.random() < 0.8:
            self._after(host)

    def do_read(self) -> None:
        leaders = [host for host in self.up() if host.core and host.core.status.role == "leader"]
        host = (
            self.rng.choice(leaders)
            if leaders and self.rng.random() < 0.6
            else self.random_running_host()
        )
        if host is not None and host.core is not None:
            self.request_id += 1
            self.reading[self.request_id] = (host.nid, max(self.log, default=0))
            host.core.read(self.clock(host.nid), self.request_id)
            if self.rng.random() < 0.8:
                self._after(host)

    def do_crash(self) -> None:
        host = self.random_running_host()
        if host is not None:
            self.crash(host)

    def crash(self, host: CheckedHost) -> None:
        host.crash(self.rng.randint(0, len(host.pending_writes)))
        for request_id in [request_id for request_id, nid in self.open.items() if nid == host.nid]:
            del self.open[request_id]
        for request_id in [
            request_id for request_id, (nid, _) in self.reading.items() if nid == host.nid
        ]:
            del self.reading[request_id]

    def do_restart(self) -> None:
        down = [host for host in self.hosts.values() if host.core is None]
        if down:
            self._boot(self.rng.choice(down).nid)

    def do_cut(self) -> None:
        a, b = self.rng.choice(self.members), self.rng.choice(self.members)
        if a != b:
            self.cuts.add((a, b))
            if self.rng.random() < 0.7:
                self.cuts.add((b, a))
        if self.rng.random() < 0.2:  # Isolate the node completely.
            for b in self.members:
                if a != b:
                    self.cuts |= {(a, b), (b, a)}

    def do_reconnect(self) -> None:
        if self.cuts:
            self.cuts.discard(self.rng.choice(sorted(self.cuts)))
            if self.rng.random() < 0.3:
                self.cuts.clear()

    def do_pause(self) -> None:
        if len(self.paused) < 2:
            self.paused.add(self.rng.choice(self.members))

    def do_resume(self) -> None:
        if self.paused:
            self.paused.discard(self.rng.choice(sorted(self.paused)))

    def do_snapshot(self) -> None:
        host = self.random_running_host()
        if host is not None and (snap := host.snapshot()) is not None:
            known = self.snaps.setdefault(snap.index, snap)
            if known != snap:
                self.fail(f"two snapshots at {snap.index}: {known} and {snap}")
            self._after(host)

    def do_install(self) -> None:
        if not self.installs:
            return
        src, dst, index, state = self.installs.pop(self.rng.randrange(len(self.installs)))
        host = self.hosts[dst]
        ok = host.core is not None and (src, dst) not in self.cuts and self.rng.random() < 0.8
        if ok and host.core is not None:
            host.snapshots.setdefault(index, state)
            snap = self.snaps[index]
            host.core.snapshot_staged(self.clock(dst), src, snap)
            self._after(host)
        sender = self.hosts[src]
        if sender.core is not None:
            sender.core.snapshot_sent(self.clock(src), dst, index, ok)
            self._after(sender)

    def do_transfer(self) -> None:
        host = self.random_running_host()
        if host is not None and host.core is not None:
            host.core.transfer(self.clock(host.nid), self.rng.choice(self.members))
            self._after(host)

    def do_peer_ended(self) -> None:
        """Report to a node that a peer's process has ended, which may be false."""
        host = self.random_running_host()
        if host is not None and host.core is not None:
            host.core.peer_ended(self.clock(host.nid), self.rng.choice(self.members))
            self._after(host)

    def do_space(self) -> None:
        host = self.random_running_host()
        if host is not None and host.core is not None:
            host.core.set_disk_space(self.rng.random() < 0.6)
            self._after(host)

    def do_seal(self) -> None:
        host = self.random_running_host()
        if host is not None and host.core is not None:
            self.request_id += 1
            self.open[self.request_id] = host.nid
            payload = self.request_id.to_bytes(8, "big")
            host.core.seal(self.clock(host.nid), payload, self.request_id)
            self._after(host)

    def do_corrupt(self) -> None:
        """Corrupt entries, always on the same disk so that the others can repair them."""
        if self.size < 3 or self.corruptions >= 3 or self.forgetful_nid:
            return
        host = self.hosts[self.members[0]]
        disk = host.disk
        entries = [entry.index for entry in disk.entries if entry.index > disk.snap.index]
        if entries:
            if host.core is not None:
                self.crash(host)
            self.corruptions += 1
            low = self.rng.choice(entries)
            disk.corrupt |= {
                index for index in range(low, low + self.rng.randint(1, 4)) if index <= disk.last
            }

    def do_forget(self) -> None:
        """Drop the end of one disk's durable log, and mark the disk as suspect."""
        if self.size < 3 or self.forgetful_nid or self.corruptions:
            return
        host = self.hosts[self.members[-1]]
        if host.core is not None:
            self.crash(host)
        disk = host.disk
        self.forgetful_nid = host.nid
        keep = self.rng.randint(max(disk.snap.index + 1, disk.first), disk.last + 1)
        del disk.entries[keep - disk.first :]
        first = self.epoch.first_leader
        ballot = Ballot(self.epoch.number, 1 if first else 0, first)
        hard = disk.hard
        if self.rng.random() < 0.5:
            hard = HardState(ballot, Ballot(self.epoch.number, 0, 0), hard.commit)
        disk.hard = HardState(hard.promised, hard.accepted, min(hard.commit, disk.last), True)

    # The final liveness check

    def heal(self) -> None:
        """Remove all faults, and check that the cluster converges in bounded time."""
        self.cuts.clear()
        self.paused.clear()
        for host in self.hosts.values():
            if host.core is None:
                self._boot(host.nid)
            assert host.core is not None
            host.core.set_disk_space(True)
            self._after(host)
        end = self.now + 60 * self.settings.election
        half = self.now + 20 * self.settings.election
        while self.now < end:
            self._settle()
            if self.now > half:
                # A corrupt tail that no other log has is only removed by a new entry.
                half = end
                for host in self.up():
                    assert host.core is not None
                    self.request_id += 1
                    self.open[self.request_id] = host.nid
                    payload = self.request_id.to_bytes(8, "big")
                    host.core.propose(self.clock(host.nid), payload, self.request_id)
                    self._after(host)
            if self._has_converged():
                break
            hosts = self.up()
            at = min(host.core.deadline - host.offset for host in hosts if host.core)
            self.now = max(self.now, at)
            for host in hosts:
                if host.core and self.clock(host.nid) >= host.core.deadline:
                    host.tick(self.clock(host.nid))
                    self._after(host)
        else:
            self.fail(
                "no progress: "
                + "; ".join(f"{host.nid} {host.core.status}" for host in self.up() if host.core)
            )

    def _settle(self) -> None:
        for _ in range(2000):
            if not self.net and not self.installs and not any(h.pending_writes for h in self.up()):
                return
            net, self.net = self.net, []
            for src, dst, message in net:
                host = self.hosts[dst]
                assert host.core is not None
                host.core.receive(self.clock(dst), src, message)
                self._after(host)
            while self.installs:
                src, dst, index, state = self.installs.pop(0)
                host = self.hosts[dst]
                assert host.core is not None
                host.snapshots.setdefault(index, state)
                host.core.snapshot_staged(self.clock(dst), src, self.snaps[index])
                self._after(host)
                sender = self.hosts[src]
                assert sender.core is not None
                sender.core.snapshot_sent(self.clock(src), dst, index, True)
                self._after(sender)
            for host in self.up():
                if host.pending_writes:
                    host.persist(self.clock(host.nid), len(host.pending_writes))
                    self._after(host)
        self.fail(f"the messages never stop: {[str(each)[:200] for each in self.net[:8]]}")

    def _has_converged(self) -> bool:
        statuses = [host.core.status for host in self.hosts.values() if host.core]
        leaders = [status for status in statuses if status.role == "leader"]
        if len(leaders) != 1 or self.open or self.reading:
            return False
        if any(status.role not in ("leader", "follower") for status in statuses):
            return False
        lasts = {(status.last, status.commit, status.durable) for status in statuses}
        if len(lasts) != 1:
            return False
        return self.sealed > 0 or statuses[0].last == statuses[0].commit


def run(engine: str, seed: int, steps: int) -> Walk:
    """Run one walk, and raise InvariantViolation if a check fails."""
    walk = Walk(engine, seed)
    for _ in range(steps):
        walk.step()
    walk.heal()
    return walk


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--engine", choices=("raft", "paxos"), required=True)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--steps", type=int, default=0)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--from", dest="start", type=int, default=0)
    options = parser.parse_args()
    if options.seed is not None:
        walk = run(options.engine, options.seed, options.steps or steps_of(options.seed))
        print(f"seed {options.seed}: {len(walk.log)} entries, {len(walk.leaders)} leaders")
        return
    end = time.monotonic() + options.seconds
    seed = options.start
    totals: dict[str, Any] = {"walks": 0, "entries": 0, "leaders": 0, "steps": 0, "bad": 0}
    while time.monotonic() < end:
        try:
            walk = run(options.engine, seed, options.steps or steps_of(seed))
        except Exception as error:  # Report the seed of any failure.
            totals["bad"] += 1
            print(f"seed {seed}: {type(error).__name__}: {str(error)[:300]}", flush=True)
            if totals["bad"] >= 10:
                break
        else:
            totals["entries"] += len(walk.log)
            totals["leaders"] += len(walk.leaders)
            totals["steps"] += walk.steps
        totals["walks"] += 1
        seed += 1
    print(totals)


def steps_of(seed: int) -> int:
    """Return the length of a seed's walk. Most walks are short."""
    return (200, 600, 600, 1500)[zlib.crc32(str(seed).encode()) % 4]


if __name__ == "__main__":
    main()
