"""Convert simulated client tasks into commands and checker arguments.

Services and plain keys are checked against a model, so each write has a unique value and each
compare-and-set expects the value that its client last saw. Health checks, overrides, lock sessions
and transactions have no model. They add state that must stay identical on all nodes across
snapshots, restarts and retries.
"""

from typing import Literal

from simulator.plan import Task
from waypost._base.protocol.health_checks import Check, CheckStatus, NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    CheckKey,
    CloseLockSession,
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropKey,
    OnCheck,
    OnNode,
    OnService,
    OpenLockSession,
    Operation,
    OperatorValues,
    Override,
    PutCheck,
    PutKey,
    ReadKey,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    Transact,
)
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost.model import Health, Instance

UNCHECKED_OPERATIONS = ("attach", "detach", "batch", "check", "hold", "transact")
"""The task kinds that are not recorded for the checkers."""
_HEALTHS: tuple[Health, ...] = ("passing", "warning", "critical", "draining")
_ENDS: tuple[Literal["release", "delete"], ...] = ("release", "delete")
BATCH = 12
"""The size of a batch write. It makes incarnation numbers grow faster than log indexes."""
_STATUSES: tuple[CheckStatus, ...] = ("passing", "warning", "critical")

LEASES = ((10_000, 2_000), (500, 100), (1_000, 0))
"""Session settings as (TTL, grace period) pairs in milliseconds."""

Args = tuple[str, ...]


class Work:
    """The writes of one client, which depend on the values that it has seen."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._value = 1_000 * (1 + number)
        self._seen: dict[str, tuple[str, int]] = {}

    def saw(self, key: str, value: str, revision: int) -> None:
        """Record a key's value and revision, which are "" and 0 if the key does not exist."""
        self._seen[key] = (value, revision)

    def commands(self, task: Task, seq: int) -> tuple[list[Command], Args]:
        """Return a task's commands (empty for a read) and its arguments for the checkers."""
        service = key = subject(task)
        name = f"i{task.instance}"
        match task.kind:
            case "register":
                self._value += 1
                instance = Instance(service, name, "10.0.0.1", self._value)
                return [Register(instance)], (name, str(self._value))
            case "batch":
                session = f"session-{self._number}" if seq % 2 else ""
                instances = [Instance(service, f"b{n}", "10.0.0.1", 1 + seq) for n in range(BATCH)]
                return [Register(instance, session) for instance in instances], ()
            case "deregister":
                return [Deregister(service, name)], (name,)
            case "set_health":
                health = _HEALTHS[seq % len(_HEALTHS)]
                return [SetHealth(service, name, health)], (name, health)
            case "attach":
                ttl_ms, grace_ms = LEASES[seq % len(LEASES)]
                attach = Attach(f"session-{self._number}", f"m{task.machine}", ttl_ms, grace_ms)
                return [attach], ()
            case "detach":
                return [Detach(f"session-{self._number}")], ()
            case "put_key":
                self._value += 1
                return [PutKey(key, b"%d" % self._value)], (str(self._value),)
            case "set_key":
                self._value += 1
                return [Transact([PutKey(key, b"%d" % self._value)])], (str(self._value),)
            case "cas_key":
                self._value += 1
                value, revision = self._seen.get(key, ("", 0))
                put = PutKey(key, b"%d" % self._value, cas=revision)
                return [put], (value, str(self._value))
            case "drop_key":
                return [DropKey(key)], ("",)
            case "check":
                return [*self._check(service, name, seq), *_override(service, name, seq)], ()
            case "hold":
                return self._hold(task, key, seq), ()
            case "transact":
                return [Transact(self._operations(service, name, seq))], ()
            case "read" | "read_stale" | "read_linear" | "read_key":
                return [], ()

    def _check(self, service: str, name: str, seq: int) -> list[Command]:
        check = Check("probe", kind="manual", deregister_after_ms=1_000)
        status = _STATUSES[seq % len(_STATUSES)]
        self._value += 1
        instance = Instance(service, name, "10.0.0.1", self._value, node=f"n{seq % 3}")
        match seq % 6:
            case 0:
                return [Register(instance), PutCheck(service, name, "", check, status)]
            case 2:
                return [RegisterChecked(Register(instance), (check,))]
            case 1:
                return [DropCheck(service, name, "", "probe"), Deregister(service, name)]
            case _:
                return [ReportCheck(service, name, "", "probe", status, f"seen at {seq}")]

    def _hold(self, task: Task, key: str, seq: int) -> list[Command]:
        holder = f"holder-{self._number}"
        match seq % 5:
            case 0:
                session = Attach(session_of(holder), f"m{task.machine}", 10_000, 2_000)
                return [
                    session,
                    OpenLockSession(holder, "", "", 10_000, _ENDS[task.instance % 2], 400),
                ]
            case 1 if task.instance % 2:
                return [
                    Attach(session_of(holder), f"m{task.machine}", 10_000, 10_000),
                    OpenLockSession(holder, "", "", 5_000, "release", 400, key=key),
                ]
            case 1 | 2:
                return [PutKey(key, b"%d" % seq, acquire=holder)]
            case 3:
                return [Transact([CheckKey(key, holder=holder), DropKey(key), ReadKey("lock-")])]
            case _:
                return [CloseLockSession(holder)]

    def _operations(self, service: str, name: str, seq: int) -> list[Operation]:
        self._value += 1
        node = f"n{seq % 3}"
        instance = Instance(service, name, "10.0.0.1", self._value, node=node)
        probe = Check("probe", kind="manual")
        if seq % 4 == 0:
            return [OnService("delete", node, (name,)), OnNode("delete", NodeEntry(node))]
        return [
            OnNode("set", NodeEntry(node, "10.0.0.1")),
            OnService("set", node, (name,), instance),
            OnCheck("set", node, probe, (name,), _STATUSES[seq % len(_STATUSES)]),
            OnCheck("get", node, probe, (name,) if seq % 4 == 1 else ("another",)),
            PutKey(service, b"%d" % seq),
        ]


def _override(service: str, name: str, seq: int) -> list[Command]:
    """Return an override or nothing. The cycle's length is coprime to that of the checks."""
    match seq % 5:
        case 0:
            return [Override(service, name, OperatorValues(enabled=False, why=f"task {seq}"))]
        case 1:
            return [Override(service, name, OperatorValues(float(seq), meta={"seq": str(seq)}))]
        case 2:
            return [Override(service, name, OperatorValues(), ("enabled", "weight", "meta"))]
        case _:
            return []


def subject(task: Task) -> str:
    """Return the service or key that a task accesses."""
    match task.kind:
        case "put_key" | "set_key" | "cas_key" | "drop_key" | "read_key":
            return f"key-{task.service}"
        case "check" | "transact":
            return f"checked-{task.service}"
        case "batch":
            return f"batch-{task.service}"
        case "hold":
            return f"lock-{task.service}"
        case _:
            return f"svc-{task.service}"
