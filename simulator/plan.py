"""Generate a run's plan from its seed. A plan contains settings, faults and tasks as plain data.

Plans use *swarm testing* (Groce et al., ISSTA 2012), in which each seed omits some kinds of faults
and favors others. Such runs reach more states than runs that mix all kinds evenly.

A plan remains valid if any fault or task is removed, which lets ``shrink`` reduce a failure to a
readable size.
"""

from random import Random
from typing import Final, Literal

import msgspec

from waypost._consensus.core.contract import Ns

Engine = Literal["raft", "paxos"]
ENGINES: Final[tuple[Engine, ...]] = ("raft", "paxos")

MS: Final[Ns] = 1_000_000
LEADER: Final = -1
"""A placeholder machine number for the node that is the leader when the fault occurs."""

FaultKind = Literal[
    "crash",  # Power loss, which may drop unsynced writes. The machine restarts after `span`.
    "kill",  # The process is killed, but the machine stays up.
    "outage",  # All machines go down. One restarts alone halfway through `span`.
    "pause",  # The process freezes while its inbox fills, as with SIGSTOP or a long GC pause.
    "isolate",  # The machine can neither send nor receive.
    "drop_inbound",  # The machine can send but not receive.
    "drop_outbound",  # The machine can receive but not send.
    "cut",  # The link between two machines fails in both directions.
    "cut_one_way",
    "split",  # The network splits in two. `amount` is the bit mask of one side.
    "minority",  # The machine is partitioned off with a minority of the members.
    "bridge",  # The other machines can reach this machine, but not each other.
    "clog",  # A link buffers its messages and delivers them when the fault ends.
    "slow",  # A link's latency increases by `amount` ms.
    "stall",  # Disk syncs do not complete until the fault ends.
    "disk_error",  # The next sync fails, which terminates the process.
    "full",  # The disk is full.
    "rot",  # Log entries are corrupted, and the machine restarts.
    "wipe",  # The machine gets an empty disk and therefore a new node id.
    "clock_jump",  # The clock jumps forward by `amount` ms.
    "clock_stop",  # The clock stops, and later resumes from the same value.
    "silence",  # Many providers register and then fall silent, but stay alive.
    "transfer",  # The operator transfers leadership.
    "switch",  # The operator switches the consensus engine.
    "grow",  # The operator adds a member.
    "shrink",  # The operator removes a member.
    "swap",  # The operator replaces a member with another machine.
    "snapshot",  # The node takes a snapshot immediately.
]

_WEIGHTS: Final[dict[FaultKind, int]] = {
    "crash": 10,
    "kill": 6,
    "outage": 3,
    "pause": 6,
    "isolate": 8,
    "drop_inbound": 3,
    "drop_outbound": 3,
    "cut": 4,
    "cut_one_way": 4,
    "split": 5,
    "minority": 8,
    "bridge": 3,
    "clog": 4,
    "slow": 3,
    "stall": 5,
    "disk_error": 3,
    "full": 2,
    "rot": 2,
    "wipe": 2,
    "clock_jump": 2,
    "clock_stop": 2,
    "silence": 3,
    "transfer": 4,
    "switch": 4,
    "grow": 3,
    "shrink": 3,
    "swap": 2,
    "snapshot": 4,
}
_CHURN: Final[tuple[FaultKind, ...]] = (
    "crash",
    "kill",
    "pause",
    "isolate",
    "drop_inbound",
    "drop_outbound",
    "cut",
    "cut_one_way",
    "split",
    "minority",
    "clog",
    "stall",
    "silence",
    "transfer",
    "switch",
)
"""The faults that tend to cause leader changes."""
Pace = Literal["calm", "normal", "churn", "storm"]
"""How often faults occur. In a storm, messages are so slow that elections overlap."""
PACES: Final[tuple[Pace, ...]] = ("calm", "normal", "normal", "churn", "churn", "storm", "storm")
_COUNTS: Final = {
    "calm": (0, 2, 4),
    "normal": (6, 10, 16, 24),
}
_WILD: Final[tuple[Pace, ...]] = ("churn", "storm")
_EPOCH_CHANGES: Final = ("switch", "grow", "shrink", "swap", "wipe")

TaskKind = Literal[
    "attach",
    "detach",
    "register",
    "batch",  # Register many instances in one write, with or without a session.
    "deregister",
    "set_health",
    "read",  # Read from any node, but never go back to an older state.
    "read_stale",  # Read with bounded staleness.
    "read_linear",
    "put_key",
    "set_key",  # Write a key in a transaction.
    "cas_key",
    "drop_key",
    "read_key",  # Read a key linearizably.
    "check",  # Add, report or remove a health check, and change an override.
    "hold",  # Open or close a lock session, or acquire a key with it.
    "transact",  # Update a node, a service, a check and a key in one transaction.
]
_TASK_WEIGHTS: Final[dict[TaskKind, int]] = {
    "attach": 4,
    "detach": 1,
    "register": 10,
    "batch": 3,
    "deregister": 4,
    "set_health": 6,
    "read": 5,
    "read_stale": 4,
    "read_linear": 8,
    "put_key": 3,
    "set_key": 3,
    "cas_key": 5,
    "drop_key": 1,
    "read_key": 6,
    "check": 3,
    "hold": 4,
    "transact": 3,
}


class PlannedFault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A scheduled fault or operator action."""

    at: Ns
    kind: FaultKind
    machine: int
    """The number of the affected machine, or ``LEADER``."""
    other: int
    """The second machine for faults that involve two. It differs from ``machine`` if possible."""
    span: Ns
    """The duration of the fault."""
    amount: int


class Task(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One request of one client."""

    at: Ns
    client: int
    kind: TaskKind
    service: int
    instance: int
    machine: int
    """The machine that gets the first attempt."""


class Setting(msgspec.Struct, frozen=True, gc=False):
    """The settings of a whole run."""

    engine: Engine
    members: int
    spares: int
    """The number of machines that start as non-members."""
    clients: int
    loss_ppm: int
    repeat_ppm: int
    delay_min: Ns
    delay_max: Ns
    tail_ppm: int
    """The share of messages that get an extra delay of up to ``tail``, in parts per million."""
    tail: Ns
    in_order: bool
    """True if each link delivers messages in order."""
    sync_min: Ns
    sync_max: Ns
    drift_ppm: tuple[int, ...]
    """The clock drift of each machine, in parts per million."""
    offset: tuple[Ns, ...]
    lag: tuple[Ns, ...]
    """Each machine's inbox polling delay, or 0 to handle messages immediately."""
    snapshot_every: int
    """The number of entries after which a node takes a snapshot."""
    keeps_tail: bool
    """True if nodes keep the log between their last two snapshots."""
    heartbeat: Ns
    trailing: int
    """How many entries a core keeps from before a snapshot."""
    window_bytes: int
    append_bytes: int
    client_timeout: Ns
    """How long a client waits for a response before it gives up."""
    real_wal: bool
    """True if nodes run the production write-ahead log on simulated disks."""
    encodes: bool
    """True if peer messages are encoded and decoded in transit."""
    heals: Literal["all", "core"]
    """Whether all machines or only a quorum are repaired when the faults stop."""
    slow_disks: tuple[int, ...] = ()
    """The machines whose disks become slow at ``slow_from``. These disks are never repaired."""
    slow_from: Ns = 0
    slow_sync: Ns = 0
    """The additional time that each sync takes on a slow disk."""


class Plan(msgspec.Struct, frozen=True, gc=False):
    """The full definition of a run. Random events during the run are derived from the seed."""

    seed: int
    setting: Setting
    faults: tuple[PlannedFault, ...]
    tasks: tuple[Task, ...]
    horizon: Ns
    """The time at which the faults stop."""


def stream(seed: int, name: str) -> Random:
    """Return a random generator for one purpose, independent of all others."""
    return Random(f"{seed} {name}")


def generate_plan(seed: int, engine: Engine) -> Plan:
    """Generate the plan for a seed. Both engines get the same faults and tasks."""
    rng = stream(seed, "plan")
    pace = rng.choice(PACES)
    setting = _generate_setting(rng, engine, pace)
    is_wild = pace in _WILD
    horizon = rng.choice((3000, 4500) if is_wild else (1500, 2500, 2500, 4000)) * MS
    setting = _with_slow_disks(stream(seed, "slow disks"), setting, horizon)
    faults = _generate_faults(rng, setting, horizon, pace)
    return Plan(seed, setting, faults, _generate_tasks(rng, setting, horizon, pace), horizon)


def _generate_setting(rng: Random, engine: Engine, pace: Pace) -> Setting:
    members = rng.choice((3, 3, 5, 5) if pace in _WILD else (1, 2, 3, 3, 3, 3, 3, 4, 5, 5))
    spares = rng.choice((0, 0, 1, 2))
    machines = members + spares
    is_storm = pace == "storm"
    delay_max = rng.choice((30, 60, 100) if is_storm else (1, 2, 5, 20)) * MS
    drifts = rng.choice((0, 1_000, 20_000))
    lags = rng.random() < 0.2
    return Setting(
        engine=engine,
        members=members,
        spares=spares,
        clients=rng.choice((2, 3, 4)),
        loss_ppm=rng.choice((0, 100_000, 250_000) if is_storm else (0, 0, 5_000, 30_000, 100_000)),
        repeat_ppm=rng.choice((0, 0, 10_000, 100_000)),
        delay_min=MS // 10,
        delay_max=delay_max,
        tail_ppm=rng.choice((0, 5_000, 50_000)),
        tail=rng.choice((20, 100, 400)) * MS,
        in_order=not is_storm and rng.random() < 0.5,
        sync_min=MS // 5,
        sync_max=rng.choice((3, 50) if is_storm else (1, 3, 10)) * MS,
        drift_ppm=tuple(rng.randint(-drifts, drifts) for _ in range(machines)),
        offset=tuple(rng.randrange(10_000) * MS for _ in range(machines)),
        lag=tuple(rng.choice((0, 0, 2, 10)) * MS if lags else 0 for _ in range(machines)),
        snapshot_every=rng.choice((8, 20, 60, 1_000)),
        keeps_tail=rng.random() < 0.5,
        heartbeat=rng.choice((30, 50)) * MS,
        trailing=rng.choice((0, 4, 16, 10_000)),
        window_bytes=rng.choice((500, 4_000, 4 << 20)),
        append_bytes=rng.choice((300, 256 << 10)),
        client_timeout=rng.choice((200, 600, 600, 100_000)) * MS,
        real_wal=rng.random() < 0.12,
        encodes=rng.random() < 0.2,
        heals="core" if rng.random() < 0.25 else "all",
    )


def _with_slow_disks(rng: Random, setting: Setting, horizon: Ns) -> Setting:
    """Make one disk, some disks or all disks slow in one run out of six."""
    if rng.randrange(6):
        return setting
    machines = setting.members + setting.spares
    count = rng.choice((1, rng.randint(1, machines), machines, machines))
    return msgspec.structs.replace(
        setting,
        slow_disks=tuple(sorted(rng.sample(range(machines), count))),
        slow_from=rng.choice((0, rng.randrange(horizon))),
        slow_sync=rng.choice((200, 400, 500, 1000, 2000)) * MS,
    )


def _generate_faults(
    rng: Random, setting: Setting, horizon: Ns, pace: Pace
) -> tuple[PlannedFault, ...]:
    machines = setting.members + setting.spares
    kinds: list[FaultKind] = [kind for kind in _WEIGHTS if rng.random() < 0.4] or ["crash"]
    if pace in _WILD:
        kinds = [kind for kind in kinds if kind in _CHURN] or ["isolate", "transfer"]
    elif rng.random() < 0.4:
        kinds = [kind for kind in kinds if kind not in _EPOCH_CHANGES] or ["crash"]
    weights = [_WEIGHTS[kind] * rng.choice((1, 1, 3)) for kind in kinds]
    is_wild = pace in _WILD
    prefers_leader = rng.choice((0.5, 0.9) if is_wild else (0.1, 0.4, 0.8))
    faults: list[PlannedFault] = []
    for at, span in _generate_times(rng, horizon, pace):
        kind = rng.choices(kinds, weights)[0]
        machine = rng.randrange(machines)
        other = (machine + rng.randrange(1, machines)) % machines if machines > 1 else machine
        if rng.random() < prefers_leader:
            machine = LEADER
        faults.append(PlannedFault(at, kind, machine, other, span, rng.randrange(1, 200)))
    return tuple(sorted(faults, key=_when))


def _generate_times(rng: Random, horizon: Ns, pace: Pace) -> list[tuple[Ns, Ns]]:
    """Generate the start times and durations of faults, either scattered or back to back."""
    if pace not in _WILD:  # Durations range from 10 ms to 1.3 s, and most are short.
        return [
            (rng.randrange(50 * MS, horizon), int(10 * MS * 2 ** (rng.random() * 7)))
            for _ in range(rng.choice(_COUNTS[pace]))
        ]
    times: list[tuple[Ns, Ns]] = []
    at, step = 50 * MS, rng.choice((60, 120, 200)) * MS
    while at < horizon:
        # Some faults last long enough that the cluster must continue without the machine.
        times.append((at, int((0.2 + rng.random()) * rng.choice((0.5, 1, 2, 2, 5)) * step)))
        at += 1 + int(rng.random() * 2 * step)
    return times


def _generate_tasks(rng: Random, setting: Setting, horizon: Ns, pace: Pace) -> tuple[Task, ...]:
    machines = setting.members + setting.spares
    kinds: list[TaskKind] = list(_TASK_WEIGHTS)
    weights = [_TASK_WEIGHTS[kind] * rng.choice((0, 1, 1, 4)) for kind in kinds]
    weights[kinds.index("register")] += 3
    services = rng.choice((1, 2, 3))
    tasks: list[Task] = []
    for client in range(setting.clients):
        gap = rng.choice((20, 40, 80) if pace in _WILD else (15, 40, 100)) * MS
        at = rng.randrange(100 * MS)
        while at < horizon:
            kind = rng.choices(kinds, weights)[0]
            tasks.append(
                Task(
                    at,
                    client,
                    kind,
                    rng.randrange(services),
                    rng.randrange(3),
                    rng.randrange(machines),
                )
            )
            at += 1 + int(rng.random() * 2 * gap)
    return tuple(sorted(tasks, key=_when))


def _when(event: PlannedFault | Task) -> Ns:
    return event.at
