"""Programs that compete for a lock and use keys, and the checks of what they have seen."""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Final

import waypost
from simulator.checkers.operations import Operation
from simulator.checkers.wgl import check_linearizable
from tests.virtual.deployment import Deployment
from tests.virtual.programs import Node, Program
from tests.virtual.verdict import Finding
from tests.virtual.world import Process, current_world
from waypost._base.protocol.access.identities import Grants
from waypost._client.link.channel import Channel
from waypost._client.registry import core_of

LOCK: Final = "shop/report"
KEYS: Final = ("shop/limit", "shop/flag")
_MISSING: Final = "missing"
_LATE_NS: Final = 60 * 10**9
"""How long a failed write may be under way. It exceeds the longest fault."""
_STEPS: Final = 300_000
"""The limit of the search for a valid order. A history usually needs a few thousand steps."""


@dataclass
class Holding:
    """One ``with`` block of the lock. Its times are those of the world's clock."""

    contender: Contender
    process: Process
    lock: waypost.Lock
    began_s: float
    ended_s: float = math.inf
    """When it left the block, and thus began to release the lock."""

    @property
    def is_believed(self) -> bool:
        """Whether the holder would act now, even if it had to wake from a pause first."""
        with suppress(waypost.LockLost):
            self.lock.check()
            return self.process.is_alive
        return False

    @property
    def lost_at_s(self) -> float:
        return self.lock._attempt.lost_at

    @property
    def stopped_at_s(self) -> float:
        """When ``waypost lock`` would kill its command."""
        return self.lost_at_s + self.lock._attempt.stop_s

    def __str__(self) -> str:
        return f"{self.contender} with token {self.lock.token}"


class KeyModel:
    """The sequential specification of a key. The state has its value, and that in the backup."""

    initial = _MISSING, _MISSING

    def is_read(self, operation: Operation) -> bool:
        return operation.kind == "get" or operation.result == "changed"

    def step(self, state: tuple[str, str], operation: Operation) -> tuple[str, str] | None:
        value, saved = state
        match operation.kind, *operation.args:
            case ("get",):
                return state if operation.result == value else None
            case ("back up",):
                return value, value
            case ("restore",):
                return saved, saved
            case "set", new:
                return new, saved
            case "swap", old, _ if operation.result == "changed":
                return state if value != old else None
            case "swap", old, new:
                return (new, saved) if value == old else None
        raise AssertionError(operation)


class History:
    """What all contenders of a deployment have seen."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment, self._world = deployment, current_world()
        self.holdings: list[Holding] = []
        self.operations: list[Operation] = []
        self.counts: Counter[str] = deployment.counts
        self._findings: list[Finding] = []
        self._numbers = itertools.count(1)

    @property
    def holder(self) -> Contender | None:
        last = self.holdings[-1:]
        return last[0].contender if last and last[0].is_believed else None

    async def add(
        self, hold_s: float = math.inf, *, at: Node | None = None, uses_keys: bool = False
    ) -> Contender:
        """Start a contender on its own machine. It connects to the node ``at`` first."""
        contender = Contender(f"python-{next(self._numbers)}", self, hold_s, uses_keys=uses_keys)
        await self.admit(contender)
        contender.first_node = at
        self.deployment.programs.append(contender)
        await contender.start()
        return contender

    async def admit(self, contender: Contender) -> None:
        """Create a new identity, which the contender uses from its next start."""
        contender.identity = f"{contender}-{self._world.now_ns}"
        grants = Grants(keys=("shop/",))
        contender.registry = await self.deployment.identity(contender.identity, grants)

    def begin(self, new: Holding) -> None:
        """Compare a new holder with all earlier ones."""
        self._world.note(f"holds the lock with token {new.lock.token}")
        for old in self.holdings:
            both = f"{new} began at {self._world.elapsed_s:.3f} s, after {old}."
            if old.lock.token >= new.lock.token:
                self._findings.append(Finding("token did not rise", both))
            if old.ended_s == math.inf and old.is_believed:
                self._findings.append(Finding("two holders", both))
            elif new.began_s < min(old.ended_s, old.stopped_at_s):
                self._findings.append(Finding("no time to stop", both))
        self.holdings.append(new)
        self.counts["acquisitions"] += 1

    async def record[T](self, key: str, kind: str, args: tuple[str, ...], call: Awaitable[T]) -> T:
        """Make a call. Unless it ends with a result, it may take effect at any later time."""
        name, index = asyncio.get_running_loop().name, len(self.operations)
        began_ns = self._world.now_ns
        self.operations.append(Operation(name, key, kind, args, None, began_ns, None))

        def complete(result: str) -> None:
            ended_ns = self._world.now_ns
            self.operations[index] = Operation(name, key, kind, args, result, began_ns, ended_ns)

        try:
            outcome = await call
        except waypost.KeyChanged:
            complete("changed")
            self.counts["conflicts"] += 1
            raise
        complete(_text_of(outcome) if kind == "get" else "ok")
        self.counts[f"{kind}s"] += 1
        return outcome

    def record_for_all_keys(self, kind: str, began_ns: int) -> None:
        ended_ns = self._world.now_ns
        self.operations += (Operation("test", k, kind, (), "ok", began_ns, ended_ns) for k in KEYS)

    def findings(self) -> list[Finding]:
        findings = [*self._findings, *(Finding("exception", e) for e in self._world.errors)]
        verdict = check_linearizable(KeyModel(), _conclusive(self.operations), steps_max=_STEPS)
        if not verdict.is_ok:
            findings.append(Finding("not linearizable", verdict.why))
        return findings


def _conclusive(operations: list[Operation]) -> list[Operation]:
    """Omit each failed write whose value nobody has read, because it would double the search.

    Also omit the conflicts that such a write could explain, or a restore, which changes revisions.
    """
    read_ns = {(each.client, each.result): each.call for each in operations if each.kind == "get"}
    seen = {value for _, value in read_ns}
    unseen = {op for op in operations if op.back is None and op.args and op.args[-1] not in seen}
    doubts = [(each.key, each.call, each.call + _LATE_NS) for each in unseen]
    doubts += ((each.key, each.call, each.back) for each in operations if each.kind == "restore")

    def is_doubtful(conflict: Operation) -> bool:
        since_ns = read_ns[conflict.client, conflict.args[0]]
        if conflict.args[0] == _MISSING:  # This value is read again and again.
            since_ns = conflict.call
        return any(
            key == conflict.key and began_ns < conflict.back and since_ns < ended_ns
            for key, began_ns, ended_ns in doubts
        )

    return [
        each
        for each in operations
        if each not in unseen and not (each.result == "changed" and is_doubtful(each))
    ]


def _text_of(key: waypost.Key | None) -> str:
    return _MISSING if key is None else key.text


class Contender(Program):
    """Takes the lock again and again, and holds it for up to ``hold_s``."""

    registry: str
    identity: str
    first_node: Node | None
    channel: Channel
    holds_on = False
    """While this is set, it does not release the lock."""

    def __init__(self, name: str, history: History, hold_s: float, *, uses_keys: bool) -> None:
        super().__init__(name)
        self._history, self._hold_s, self._uses_keys = history, hold_s, uses_keys
        self._rng = Random(f"{self.world.seed} {name}")
        self._values = (f"{name}:{number}" for number in itertools.count())

    @property
    def node(self) -> Node | None:
        """The node to which it is connected."""
        connection = self.channel.connection
        nodes = self._history.deployment.nodes
        return connection and next(each for each in nodes if each.name == connection.welcome.node)

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        address = self.registry
        if self.first_node is not None:
            token, fingerprint = address.partition("@")[0], address.partition("#")[2]
            address = f"{token}@{self.first_node.address}#{fingerprint}"

        async with (
            waypost.connect(address, cache_dir=None) as registry,
            asyncio.TaskGroup() as group,
        ):
            self.channel = core_of(registry).channel
            if self.first_node is not None:
                self.channel._spread = lambda _: None
            work = [self._compete, self._use_keys] if self._uses_keys else [self._compete]
            tasks = [group.create_task(each(registry)) for each in work]
            yield
            for task in tasks:
                task.cancel()

    async def _compete(self, registry: waypost.Registry) -> None:
        while True:
            wait = self._rng.choice((None, None, 0, 3)) if self._uses_keys else None
            try:
                async with registry.lock(LOCK, wait=wait) as lock:
                    await self._work(lock)
            except waypost.WaypostError as error:
                self.world.note(repr(error))
                self._history.counts["losses"] += isinstance(error, waypost.LockLost)
                await asyncio.sleep(1)

    async def _work(self, lock: waypost.Lock) -> None:
        now = self.process.time
        self._history.begin(holding := Holding(self, self.process, lock, now()))
        try:
            await asyncio.sleep(self._hold_s * self._rng.uniform(0.01, 1))
            while self.holds_on:
                await asyncio.sleep(0.25)
        finally:
            try:
                if not holding.is_believed:  # Take as long to stop as a command may.
                    await asyncio.sleep(holding.stopped_at_s - now())
            finally:  # After a pause, the loss may cancel that wait.
                holding.ended_s = now()

    async def _use_keys(self, registry: waypost.Registry) -> None:
        rng, record = self._rng, self._history.record
        while True:
            await asyncio.sleep(rng.expovariate(1))
            name, new = rng.choice(KEYS), next(self._values)
            with suppress(waypost.Unavailable, waypost.KeyChanged):
                if (choice := rng.random()) < 0.1:
                    await record(name, "set", (_MISSING,), registry.delete_key(name))
                elif choice < 0.3:
                    await record(name, "set", (new,), registry.put_key(name, new))
                else:
                    old = await record(name, "get", (), registry.key(name))
                    await asyncio.sleep(rng.expovariate(2))
                    put = registry.put_key(name, new, revision=old.revision if old else 0)
                    await record(name, "swap", (_text_of(old), new), put)
