"""Turns the tasks of simulated clients into commands, and into arguments for the checkers.

Services and plain keys are checked against a model.  Therefore each write has its own value, and a
compare-and-set names the value that its client saw last.  Health checks, lock sessions and
transactions have no model.  They are there to be part of the state that must be equal on all nodes,
through snapshots, restarts and repeated writes.
"""

from typing import Literal

from simulator.plan import Task
from waypost._protocol.commands import (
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
    PutCheck,
    PutKey,
    ReadKey,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    Transact,
)
from waypost._protocol.health_checks import Check, CheckStatus, NodeEntry
from waypost._server.catalog.lock_sessions import session_of
from waypost.model import Health, Instance

UNTOLD = ("attach", "detach", "batch", "check", "hold", "transact")
"""Kinds of tasks that no checker looks at."""
_HEALTHS: tuple[Health, ...] = ("passing", "warning", "critical", "draining")
_ENDS: tuple[Literal["release", "delete"], ...] = ("release", "delete")
BATCH = 12
"""One such write creates more incarnations than a run has entries between two of them."""
_STATUSES: tuple[CheckStatus, ...] = ("passing", "warning", "critical")

LEASES = ((10_000, 2_000), (500, 100), (1_000, 0))
"""Sessions: how long one may be silent, and how long it may have no connection."""

Args = tuple[str, ...]


class Work:
    """The writes of one client, which depend on the values that it has seen."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._value = 1_000 * (1 + number)
        self._seen: dict[str, tuple[str, int]] = {}

    def saw(self, key: str, value: str, revision: int) -> None:
        """Note the value and revision of a key; "" and 0 if it does not exist."""
        self._seen[key] = (value, revision)

    def commands(self, task: Task, seq: int) -> tuple[list[Command], Args]:
        """Return the commands of a task, none for a read, and the arguments for the checkers."""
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
                return self._check(service, name, seq), ()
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


def subject(task: Task) -> str:
    """Return the service or key of a task.  Each kind of task has its own."""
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
