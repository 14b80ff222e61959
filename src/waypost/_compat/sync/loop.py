"""Run the main loop of a sync, which watches both registries and writes the differences.

An instance that the sync has written is called a *copy*. Nothing is written while either registry
is unreachable, so the existing copies remain unchanged.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from waypost._compat.sync.backend import Backend
from waypost._compat.sync.connections import connected, in_own_task, user_error
from waypost._compat.sync.current_warnings import CurrentWarnings
from waypost._compat.sync.disappearances import DOUBT_S
from waypost._compat.sync.dubbo_mapping import missing_mappings
from waypost._compat.sync.one_way import RETRY, OneWaySync, require_distinct
from waypost._compat.sync.reconciler import Reconciler
from waypost._compat.sync.selection import (
    ServiceSelection,
    copies_in,
    warn_of_copies,
    warn_of_other_names,
)
from waypost._compat.sync.steps import SyncStep
from waypost._os.rng import random
from waypost.errors import Invalid

log = logging.getLogger("waypost.sync")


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
        self._writers: dict[Backend, OneWaySync] = {}
        """The running directions, by their target."""
        self._synced: set[Backend] = set()
        """The targets whose initial sync has finished."""
        self.on_warnings: Callable[[list[str]], None] = lambda _: None
        self.on_ready: Callable[[Backend, Backend], None] = lambda _source, _target: None
        """A callback that receives the source and target once their initial sync has finished."""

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
                await in_own_task(backend.follow())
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
