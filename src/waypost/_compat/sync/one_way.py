"""Run one direction of a sync: compare two registries, and write the differences to the target."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from waypost._compat.sync.backend import Backend
from waypost._compat.sync.connections import in_own_task, user_error
from waypost._compat.sync.current_warnings import CurrentWarnings
from waypost._compat.sync.reconciler import Reconciler
from waypost._compat.sync.selection import ServiceSelection
from waypost._compat.sync.steps import SyncStep
from waypost._net.backoff import Backoff
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid
from waypost.model import ServiceName

log = logging.getLogger("waypost.sync")

RETRY: Final = Backoff(base_ms=500, cap_ms=5_000, growth=1.3)
"""The backoff before reconnecting. A failed write is always retried after the first delay.

Most failures are brief, so the delay grows slowly. The cap lets syncing resume soon after a long
outage.
"""
GATHER_S: Final = 0.02
"""The delay before comparing the registries, so that a burst of changes is handled as one batch."""
TICK_S: Final = 0.5
"""How often to check whether a pending retry or a delayed deletion is due.

The interval is much shorter than the retry and deletion delays, so it adds little latency.
"""
PROGRESS_S: Final = 5.0
"""The interval between progress messages during a long sync.

A shorter interval would flood the log.
"""
STEPS_PER_WRITE: Final = 2_000
"""The maximum number of changes per ``Backend.write`` call. Progress is reported between calls."""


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

        self._changed: set[ServiceName] = set()
        """The services to compare in the next round."""
        self._wake = asyncio.Event()
        self._unresolved: dict[ServiceName, list[SyncStep]] = {}
        """The ``hold`` and ``skip`` steps of each service, which are the remaining differences."""
        self._source_attempts = 0
        self._target_attempts = 0
        """The last seen ``attempts`` of both backends, which grow with each failed connection."""
        self._running_write: asyncio.Timeout | None = None
        """A timeout without a deadline around the write in progress, for ``abort_write``."""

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
                return await in_own_task(_apply_steps(self._reconciler, steps, self._target))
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
