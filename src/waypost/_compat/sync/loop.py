"""Run the main loop of a sync, which watches both registries and writes the differences.

Each direction of a sync compares the two registries, and writes to its own target. Nothing is
written while either registry is unreachable, so the existing copies remain unchanged.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, cast

from waypost._base.net.backoff import Backoff
from waypost._base.os.rng import random
from waypost._compat.sync.backend import Backend
from waypost._compat.sync.current_warnings import CurrentWarnings
from waypost._compat.sync.disappearances import DOUBT_S
from waypost._compat.sync.dubbo_mapping import missing_mappings
from waypost._compat.sync.entries import SyncStep
from waypost._compat.sync.reconciler import Reconciler
from waypost._compat.sync.selection import (
    ServiceSelection,
    copies_in,
    warn_of_copies,
    warn_of_other_names,
)
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, Unauthenticated, Unavailable, WaypostError
from waypost.model import ServiceName

log = logging.getLogger("waypost.sync")

# The backoff before reconnecting. A failed write is always retried after the first delay. Most
# failures are brief, so the delay grows slowly. The cap lets syncing resume soon after a long
# outage.
RETRY: Final = Backoff(base_ms=500, cap_ms=5_000, growth=1.3)

# The delay before comparing the registries, so that a burst of changes is handled as one batch.
GATHER_S: Final = 0.02

# How often to check whether a pending retry or a delayed deletion is due. The interval is much
# shorter than the retry and deletion delays, so it adds little latency.
TICK_S: Final = 0.5

# The interval between progress messages during a long sync. A shorter interval would flood the log.
PROGRESS_S: Final = 5.0

# The maximum number of changes per `Backend.write` call. Progress is reported between calls.
STEPS_PER_WRITE: Final = 2_000


@asynccontextmanager
async def connected(backend: Backend) -> AsyncGenerator[None]:
    """Keep a backend connected for the duration of the ``async with`` block.

    The block is entered after the backend has read all instances. If connecting fails, each server
    is tried once before an error is raised.
    """
    settled = asyncio.Event()  # Set once the backend is up to date or every server has failed.

    async def follow() -> WaypostError:
        while True:
            try:
                await backend.follow()
            except Exception as error:  # noqa: BLE001 - each library has its own exceptions
                backend.attempts += 1
                if backend.attempts >= len(backend.location.addresses):
                    settled.set()
                    return user_error(backend, error)

    def on_change(_: object) -> None:
        if backend.is_current:
            settled.set()

    backend.listeners.append(on_change)
    following = asyncio.create_task(follow())

    try:
        await settled.wait()
        if following.done():
            raise following.result()
        yield
    finally:
        following.cancel()
        await asyncio.wait([following])


def user_error(backend: Backend, error: BaseException) -> WaypostError:
    """Convert a backend's exception, or the first one in a group, to an error for the user."""
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseException", error.exceptions[0])  # pyright: ignore[reportUnknownMemberType]
    if isinstance(error, Unauthenticated):
        return Unauthenticated(f"Registry {backend.name} denied access: {error}")
    return Unavailable(
        f"Registry {backend.name} is unavailable: {str(error) or type(error).__name__}"
    )


class OneWaySync:
    """Writes the differences to the target whenever either registry changes or a delay ends.

    Other tasks keep the two backends connected and up to date. Each round of ``run`` waits for a
    change, asks the reconciler for the steps of the changed services, and writes them. If a round
    fails, its services are compared again in the next round.
    """

    def __init__(
        self,
        source: Backend,
        target: Backend,
        selection: ServiceSelection,
        warnings: CurrentWarnings,
        hold_s: float,
    ) -> None:
        self._source = source
        self._target = target
        self._selection = selection
        self._warnings = warnings
        self._hold_s = hold_s
        self._reconciler = Reconciler(source, target, hold_s)

        self._changed: set[ServiceName] = set()  # The services to compare in the next round.
        self._wake = asyncio.Event()
        # The `hold` and `skip` steps of each service, which are the remaining differences.
        self._unresolved: dict[ServiceName, list[SyncStep]] = {}
        # The last seen `attempts` of both backends, which grow with each failed connection.
        self._source_attempts = 0
        self._target_attempts = 0
        # A timeout without a deadline around the write in progress, for `abort_write`.
        self._running_write: asyncio.Timeout | None = None

    async def run(self, on_round_done: Callable[[Backend, Backend, int], None]) -> None:
        """Sync until the task is canceled.

        After each successful round, ``on_round_done`` receives the source, the target and the
        number of services that still differ.
        """
        source = self._source
        target = self._target
        source.listeners.append(self._mark_changed)
        target.listeners.append(self._mark_changed)

        while True:
            await self._wait_for_work()
            # Tell the target whose copies to renew. The source's name can change on connecting.
            target.copies_from = source.name
            if not (source.is_current and target.is_current):
                continue

            require_distinct(source, target)  # A name may be known only after connecting.
            if self._has_new_outage:
                self._recover_from_outage()

            steps_by_service = await self._compare()
            if self._has_new_outage:
                # A connection failed during the comparison, so its result may be wrong.
                self._mark_changed(steps_by_service)
                continue

            steps = [step for service_steps in steps_by_service.values() for step in service_steps]
            try:
                steps += await self._write(steps)
            except Exception as error:
                log.debug("A write to %s failed.", target.name, exc_info=True)
                text = f"A write failed. {user_error(target, error)}"
                self._warnings.warn("write_failed", target, text)
                await asyncio.sleep(RETRY.base_ms / 1000)
                self._mark_changed(steps_by_service)
                continue

            self._warnings.clear("write_failed", target)
            self._warnings.update_unreadable(source)
            if steps_by_service:
                self._update_unresolved(steps_by_service, steps)
            on_round_done(source, target, len(self._unresolved))

    def abort_write(self) -> None:
        timeout = self._running_write
        self._running_write = None
        if timeout is not None:
            timeout.reschedule(0)

    def _mark_changed(self, names: Iterable[ServiceName]) -> None:
        self._changed.update(names)
        self._wake.set()

    async def _wait_for_work(self) -> None:
        """Wait for a change, but at most ``TICK_S`` if the reconciler has a timer running."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TICK_S if self._reconciler.is_waiting else None):
                await self._wake.wait()
        await asyncio.sleep(GATHER_S)
        self._wake.clear()

    @property
    def _has_new_outage(self) -> bool:
        return (
            self._source_attempts != self._source.attempts
            or self._target_attempts != self._target.attempts
        )

    def _recover_from_outage(self) -> None:
        """Tell the reconciler that a connection has failed, and compare all services again."""
        self._reconciler.note_outage(of_source=self._source_attempts != self._source.attempts)
        self._source_attempts = self._source.attempts
        self._target_attempts = self._target.attempts
        self._changed.update(self._source.services, self._target.services)

    async def _compare(self) -> dict[ServiceName, list[SyncStep]]:
        """Return the steps for each service that has changed or whose timer has ended."""
        names = self._selection.select(self._changed)
        self._changed.clear()

        # Comparing a large registry takes seconds. Yield to the event loop regularly, so that
        # connections do not time out in the meantime.
        results = self._reconciler.steps_by_service(names, time.monotonic())
        return dict([result async for result in cooperatively(results) if result])

    async def _write(self, steps: list[SyncStep]) -> list[SyncStep]:
        """Apply the steps, and return a ``skip`` step for each rejected one."""
        try:
            async with asyncio.timeout(None) as timeout:
                self._running_write = timeout
                return await _apply_steps(self._reconciler, steps, self._target)
        finally:
            self._running_write = None

    def _update_unresolved(self, compared: Iterable[ServiceName], steps: list[SyncStep]) -> None:
        """Replace the held and skipped steps of the compared services, and update the warnings."""
        for name in compared:
            self._unresolved.pop(name, None)
        for step in steps:
            if step.action in ("hold", "skip"):
                self._unresolved.setdefault(step.entry.instance.service, []).append(step)

        unresolved = [step for name in sorted(self._unresolved) for step in self._unresolved[name]]
        held = [step for step in unresolved if step.action == "hold"]
        skipped = [step for step in unresolved if step.action == "skip"]
        self._warnings.update_held(self._target, held, self._hold_s)
        self._warnings.update_skipped(self._target, skipped)


async def _apply_steps(
    reconciler: Reconciler, steps: list[SyncStep], target: Backend
) -> list[SyncStep]:
    """Apply the changes to the target, and return a ``skip`` step for each rejected change."""
    puts = [step for step in steps if step.is_put]
    removals = [step for step in steps if step.action == "remove"]
    refused: list[SyncStep] = []
    done = Counter[str]()
    reported_s = time.monotonic()

    # Write additions before removals, so that a service is not temporarily left without instances.
    for group in (puts, removals):
        for start in range(0, len(group), STEPS_PER_WRITE):
            batch = group[start : start + STEPS_PER_WRITE]
            refusals = await target.write(batch)
            now_s = time.monotonic()
            for step, refusal in zip(batch, refusals, strict=True):
                reconciler.wrote(step, now_s, refusal)
                if refusal:
                    refused.append(SyncStep("skip", step.entry, refusal))
                else:
                    done[step.action] += 1
                    log.debug("%s: %s", target.name, step)

            if now_s - reported_s > PROGRESS_S:
                reported_s = now_s
                log.info(
                    "Syncing to %s: %d of %d changes written.",
                    target.name,
                    done.total(),
                    len(puts + removals),
                )

    if done:
        counts = done["add"], done["update"], done["remove"]
        log.info("Synced to %s: %d added, %d updated, %d removed.", target.name, *counts)
    return refused


def require_distinct(source: Backend, target: Backend) -> None:
    if source.name == target.name:
        raise Invalid(
            f"The source and the target are both {source.name}. Specify two different registries."
        )


class Sync:
    """Keeps two registries in sync.

    ``run`` starts one task per registry that keeps its backend up to date (``_follow``), and one
    task per direction that compares the backends and writes the differences (``OneWaySync``).
    """

    def __init__(
        self,
        source: Backend,
        target: Backend,
        *,
        both_ways: bool,
        hold_s: float,
        services: Sequence[str] = (),
    ) -> None:
        """Set up a sync. If ``services`` has glob patterns, only matching services are synced."""
        require_distinct(source, target)
        self._backends = (source, target)
        self._directions = [(source, target)]
        if both_ways:
            self._directions.append((target, source))
        self._hold_s = hold_s
        self._selection = ServiceSelection(services, self._backends)
        source.is_selected = self._selection.includes
        target.is_selected = self._selection.includes

        self._warnings = CurrentWarnings(on_change=self._report_warnings)
        self._writers: dict[Backend, OneWaySync] = {}  # The running directions, by their target.
        self._synced: set[Backend] = set()  # The targets whose initial sync has finished.
        self.on_warnings: Callable[[list[str]], None] = lambda _: None
        # A callback that receives the source and target once their initial sync has finished.
        self.on_ready: Callable[[Backend, Backend], None] = lambda _source, _target: None

    @property
    def is_failing(self) -> bool:
        """Whether a registry is unreachable or rejects writes."""
        return self._warnings.has_failure

    @property
    def is_ready(self) -> bool:
        """Whether the initial sync has finished in each direction, and the sync is not failing."""
        return len(self._synced) == len(self._directions) and not self.is_failing

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for source, target in self._directions:
                    writer = OneWaySync(
                        source, target, self._selection, self._warnings, self._hold_s
                    )
                    self._writers[target] = writer
                    tasks.create_task(writer.run(self._report_initial_sync))
                for backend in self._backends:
                    tasks.create_task(self._follow(backend))
        except* Invalid as errors:
            raise errors.exceptions[0] from None

    async def differences(self) -> list[tuple[Backend, SyncStep]]:
        """Return the changes that ``run`` would make now, each with its target backend."""
        differences: list[tuple[Backend, SyncStep]] = []
        async with connected(self._backends[0]), connected(self._backends[1]):
            for source, target in self._directions:
                steps = self._preview(source, target) + await missing_mappings(source, target)
                differences += [(target, step) for step in steps]

                self._warnings.update_unreadable(source)
                warn_of_other_names(source, target)
                self._warn_of_abandoned_copies(source, target)
            self._selection.warn_of_unused_patterns()
        return differences

    def _preview(self, source: Backend, target: Backend) -> list[SyncStep]:
        """Return the steps of one direction, without writing anything."""
        reconciler = Reconciler(source, target, self._hold_s)
        names = self._selection.select(source.services | target.services)
        steps_by_service = reconciler.steps(names, now_s=0.0)
        # The reconciler has started a timer for each removal that it delays briefly. Ask again as
        # if that delay had passed. No service has changed, so only the due ones are compared.
        steps_by_service |= reconciler.steps((), now_s=DOUBT_S)

        steps: list[SyncStep] = []
        for service_steps in steps_by_service.values():
            steps += [_unless_refusal_expected(step, target) for step in service_steps]
        return steps

    async def remove_copies(self, *, dry_run: bool = False) -> list[tuple[Backend, SyncStep]]:
        done: list[tuple[Backend, SyncStep]] = []
        for source, target in self._directions:
            # Copies are marked with the source's name, which may be known only after connecting.
            if not source.is_named:
                async with connected(source):
                    pass

            async with connected(target):
                warn_of_other_names(source, target)
                steps = self._removals(source, target)
                try:
                    refusals = [""] * len(steps) if dry_run else await target.write(steps)
                except Exception as error:
                    raise user_error(target, error) from error

            for step, refusal in zip(steps, refusals, strict=True):
                done.append((target, SyncStep("skip", step.entry, refusal) if refusal else step))
        return done

    def _removals(self, source: Backend, target: Backend) -> list[SyncStep]:
        """Return a ``remove`` step for each copy from ``source`` in the selected services."""
        steps: list[SyncStep] = []
        for name in self._selection.select(target.services):
            copies = copies_in(target, name, source)
            steps += [
                SyncStep("remove", copy, f"it is a copy from {source.name}") for copy in copies
            ]
        return steps

    def _warn_of_abandoned_copies(self, source: Backend, target: Backend) -> None:
        """Name the services whose copies an earlier sync wrote and this sync does not update.

        The copies are not removed, because another sync may be responsible for them.
        """
        unselected = [name for name in target.services if not self._selection.includes(name)]
        warn_of_copies(source, target, unselected)
        if (target, source) not in self._directions:
            warn_of_copies(target, source, source.services)

    async def _follow(self, backend: Backend) -> None:
        """Keep a backend's view of its registry up to date, and reconnect after each failure."""

        def report_reconnection(_: object) -> None:
            if backend.is_current and self._warnings.has("unreachable", backend):
                log.info("Reconnected to %s.", backend.name)
                self._warnings.clear("unreachable", backend)

        backend.listeners.append(report_reconnection)
        # The number of consecutive failures determines the backoff. The loss of a working
        # connection counts as the first, and the start of the sync is treated like such a loss.
        failures = 1

        while True:
            try:
                await backend.follow()
            # Catch all exceptions, because each client library raises different exception types.
            except Exception as error:
                log.debug("The connection to %s failed.", backend.name, exc_info=True)
                reason = str(user_error(backend, error)).rstrip(". ")
                text = f"{reason}. Instances that were already synced are left unchanged."
                self._warnings.warn("unreachable", backend, text)

            failures = 1 if backend.is_current else failures + 1
            backend.is_current = False
            backend.attempts += 1
            if backend in self._writers:
                self._writers[backend].abort_write()

            jitter = 0.5 + random()
            await asyncio.sleep(RETRY.wait_ms(failures, jitter) / 1000)

    def _report_initial_sync(self, source: Backend, target: Backend, differing: int) -> None:
        """Report the first round of a direction, after which ``differing`` services differ."""
        if target in self._synced:
            return

        self._synced.add(target)
        if source is self._backends[0]:
            self._selection.warn_of_unused_patterns()
        warn_of_other_names(source, target)
        self._warn_of_abandoned_copies(source, target)

        if differing:
            text = "Registry %s still differs from %s in %d services."
            log.info(text, target.name, source.name, differing)
        else:
            log.info("Registry %s is now in sync with %s.", target.name, source.name)
        self.on_ready(source, target)

    def _report_warnings(self, warnings: list[str]) -> None:
        # The caller may replace ``on_warnings`` at any time, so look it up for each call.
        self.on_warnings(warnings)


def _unless_refusal_expected(step: SyncStep, target: Backend) -> SyncStep:
    """Return a ``skip`` step if the target will probably reject the write, or else ``step``."""
    refusal = target.expected_refusal(step.copy) if step.copy else ""
    return SyncStep("skip", step.entry, refusal) if refusal else step
