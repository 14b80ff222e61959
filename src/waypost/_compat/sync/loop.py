"""Run the main loop of a sync, which watches both registries and writes the differences.

Nothing is written while either registry is unreachable, so the instances that were already synced
remain unchanged.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatchcase
from itertools import islice
from typing import Final, TypeVar, cast

from waypost._client.link.backoff import Backoff
from waypost._compat.sync.backend import Backend
from waypost._compat.sync.disappearances import DOUBT_S
from waypost._compat.sync.dubbo_mapping import missing_mappings
from waypost._compat.sync.entries import BackendEntry
from waypost._compat.sync.reconciler import Reconciler, SyncStep
from waypost._os.rng import random
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, Unauthenticated, Unavailable, WaypostError
from waypost.model import NACOS_NAME_KEY, ServiceName, dotted_name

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
WARNING_CHARS_MAX: Final = 600
"""The maximum length of a warning.

Warnings are truncated because they may quote arbitrarily long data from a registry.
"""
NAMES_MAX: Final = 10
"""The maximum number of further names in a warning. More would not fit in ``WARNING_CHARS_MAX``."""
STEPS_PER_WRITE: Final = 2_000
"""The maximum number of changes per ``Backend.write`` call. Progress is reported between calls."""
_T = TypeVar("_T")


class Sync:
    """Keeps two registries in sync.

    ``run`` starts one task per registry that keeps its backend up to date (``_follow``), and one
    task per direction that compares the backends and writes the differences (``_copy``).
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
        _require_distinct(source, target)
        self._backends = (source, target)
        self._directions = [(source, target)]
        if both_ways:
            self._directions.append((target, source))
        self._hold_s = hold_s
        self._patterns = [pattern.lower() for pattern in services]
        self._matches: dict[ServiceName, list[str]] = {}
        """The ``--service`` patterns that matched each service.

        Matches are cached, so that a service remains selected after its last instance is removed.
        """
        source.is_selected = self._is_chosen
        target.is_selected = self._is_chosen
        self._warnings: dict[tuple[str, Backend], str] = {}
        """The text of each current warning, by topic and registry. See ``_warn``."""
        self._skipped: dict[Backend, dict[ServiceName, str]] = {}
        """The reason that was last logged for each service with skipped instances, by target."""
        self._writes: dict[Backend, asyncio.Timeout] = {}
        """The timeout around each write in progress, by target. ``_follow`` uses it to abort."""
        self._synced: set[Backend] = set()
        """The targets whose initial sync has finished."""
        self.on_warnings: Callable[[list[str]], None] = lambda _: None
        """A callback that receives all current warnings whenever the warnings change."""
        self.on_ready: Callable[[Backend, Backend], None] = lambda _source, _target: None
        """A callback that receives the source and target once their initial sync has finished."""

    async def run(self) -> None:
        """Keep the registries in sync until the task is canceled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for source, target in self._directions:
                    tasks.create_task(self._copy(source, target))
                for backend in self._backends:
                    tasks.create_task(self._follow(backend))
        except* Invalid as errors:
            raise errors.exceptions[0] from None

    async def differences(self) -> list[tuple[Backend, SyncStep]]:
        """Return the changes that ``run`` would make now, each with its target backend."""
        differences: list[tuple[Backend, SyncStep]] = []
        async with connected(self._backends[0]), connected(self._backends[1]):
            for source, target in self._directions:
                reconciler = Reconciler(source, target, self._hold_s)
                names = self._chosen(source.services | target.services)
                steps = reconciler.steps(names, now_s=0.0)
                # Compare again at a later time, to include the deletions that are briefly delayed.
                steps |= reconciler.steps((), now_s=DOUBT_S)
                for service_steps in steps.values():
                    differences += [
                        (target, _unless_refusal_expected(step, target)) for step in service_steps
                    ]
                differences += [(target, step) for step in await missing_mappings(source, target)]

                self._warn_of_unreadable(source)
                _warn_of_other_names(source, target)
                self._warn_of_abandoned_copies(source, target)
            self._warn_of_unused_patterns()
        return differences

    async def remove_copies(self, *, dry_run: bool = False) -> list[tuple[Backend, SyncStep]]:
        """Remove all instances that this sync has written to the target registry."""
        done: list[tuple[Backend, SyncStep]] = []
        for source, target in self._directions:
            # Copies are marked with the source's name, which may be known only after connecting.
            if not source.is_named:
                async with connected(source):
                    pass

            async with connected(target):
                _warn_of_other_names(source, target)
                steps = self._removals(source, target)
                try:
                    refusals = [""] * len(steps) if dry_run else await target.write(steps)
                except Exception as error:
                    raise _failure(target, error) from error

            for step, refusal in zip(steps, refusals, strict=True):
                done.append((target, SyncStep("skip", step.entry, refusal) if refusal else step))
        return done

    def _removals(self, source: Backend, target: Backend) -> list[SyncStep]:
        """Return a ``remove`` step for each copy from ``source`` in the selected services."""
        steps: list[SyncStep] = []
        for name in self._chosen(target.services):
            copies = _copies_in(target, name, source)
            steps += [
                SyncStep("remove", copy, f"it is a copy from {source.name}") for copy in copies
            ]
        return steps

    def _chosen(self, names: Iterable[ServiceName]) -> list[ServiceName]:
        return [name for name in names if self._is_chosen(name)]

    def _is_chosen(self, name: ServiceName) -> bool:
        """Return True if a pattern matches the service's Waypost, Nacos or Dubbo name."""
        if not self._patterns or name in self._matches:
            return True

        patterns = self._patterns_matching(name)
        if patterns:
            self._matches[name] = patterns
        return bool(patterns)

    def _patterns_matching(self, name: ServiceName) -> list[str]:
        aliases = {name, dotted_name(name)}
        for backend in self._backends:
            for entry in backend.services.get(name, {}).values():
                aliases.add(entry.instance.meta.get(NACOS_NAME_KEY, name).lower())

        def is_match(pattern: str) -> bool:
            return any(fnmatchcase(alias, pattern) for alias in aliases)

        return [pattern for pattern in self._patterns if is_match(pattern)]

    def _warn_of_unused_patterns(self) -> None:
        for backend in self._backends:
            self._chosen(backend.services)  # This call records the matches.

        used = {pattern for patterns in self._matches.values() for pattern in patterns}
        unused = set(self._patterns) - used
        for pattern in sorted(unused):
            log.warning("The pattern --service %s matches no service in either registry.", pattern)

    def _warn_of_abandoned_copies(self, source: Backend, target: Backend) -> None:
        """Name the services whose copies an earlier sync wrote and this sync does not update.

        The copies are not removed, because another sync may be responsible for them.
        """
        unselected = [name for name in target.services if not self._is_chosen(name)]
        _warn_of_copies(source, target, unselected)
        if (target, source) not in self._directions:
            _warn_of_copies(target, source, source.services)

    async def _follow(self, backend: Backend) -> None:
        """Keep a backend's view of its registry up to date, and reconnect after each failure."""

        def note_return(_: object) -> None:
            if backend.is_current and ("away", backend) in self._warnings:
                log.info("Reconnected to %s.", backend.name)
                self._warn("away", backend, "")

        backend.listeners.append(note_return)
        failures = 1

        while True:
            try:
                await _in_own_task(backend.follow())
            # Catch all exceptions, because each client library raises different exception types.
            except Exception as error:
                log.debug("The connection to %s failed.", backend.name, exc_info=True)
                self._warn(
                    "away",
                    backend,
                    f"{str(_failure(backend, error)).rstrip('. ')}. Instances that were already "
                    "synced are left unchanged.",
                )

            failures = 1 if backend.is_current else failures + 1
            backend.is_current = False
            backend.attempts += 1
            # The connection has failed, so abort any write in progress by expiring its timeout.
            if write := self._writes.pop(backend, None):
                write.reschedule(0)
            await asyncio.sleep(RETRY.wait_ms(failures, 0.5 + random()) / 1000)

    async def _copy(self, source: Backend, target: Backend) -> None:
        """Write the differences to ``target`` whenever either registry changes or a delay ends."""
        reconciler = Reconciler(source, target, self._hold_s)
        changed = set[str]()
        wake = asyncio.Event()
        # The steps that were held back or skipped, by service.
        undone: dict[ServiceName, list[SyncStep]] = {}
        # A backend's ``attempts`` grows with each failed connection, so a difference from these
        # values reveals an outage.
        attempts = (0, 0)

        def note(names: Iterable[ServiceName]) -> None:
            changed.update(names)
            wake.set()

        source.listeners.append(note)
        target.listeners.append(note)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S if reconciler.is_waiting else None):
                    await wake.wait()
            await asyncio.sleep(GATHER_S)
            wake.clear()

            target.copies_from = source.name
            if not (source.is_current and target.is_current):
                continue

            _require_distinct(source, target)
            if attempts != (source.attempts, target.attempts):
                source_attempts, _ = attempts
                reconciler.note_outage(of_source=source_attempts != source.attempts)
                attempts = source.attempts, target.attempts
                changed.update(source.services, target.services)

            comparing = reconciler.steps_by_service(self._chosen(changed), time.monotonic())
            changed.clear()
            # Comparing a large registry takes seconds. Yield to the event loop regularly, so that
            # connections do not time out in the meantime.
            by_service = dict([result async for result in cooperatively(comparing) if result])
            if attempts != (source.attempts, target.attempts):
                # A connection failed during the comparison, so its result may be wrong.
                note(by_service)
                continue

            steps = [step for service_steps in by_service.values() for step in service_steps]
            try:
                steps += await self._write(reconciler, steps, target)
            except Exception as error:
                log.debug("A write to %s failed.", target.name, exc_info=True)
                self._warn("write", target, f"A write failed. {_failure(target, error)}")
                await asyncio.sleep(RETRY.base_ms / 1000)
                note(by_service)
                continue

            self._warn("write", target, "")
            self._warn_of_unreadable(source)

            if by_service:
                self._update_undone(target, undone, by_service, steps)

            if target not in self._synced:
                self._finish_initial_sync(source, target, differing=len(undone))

    def _update_undone(
        self,
        target: Backend,
        undone: dict[ServiceName, list[SyncStep]],
        compared: Iterable[ServiceName],
        steps: list[SyncStep],
    ) -> None:
        """Replace the held and skipped steps of the compared services, and update the warnings."""
        for name in compared:
            undone.pop(name, None)
        for step in steps:
            if step.action in ("hold", "skip"):
                undone.setdefault(step.entry.instance.service, []).append(step)

        self._warn_of_undone(target, [step for name in sorted(undone) for step in undone[name]])

    def _finish_initial_sync(self, source: Backend, target: Backend, *, differing: int) -> None:
        """Report the result of the first comparison, after which ``differing`` services differ."""
        self._synced.add(target)
        if source is self._backends[0]:
            self._warn_of_unused_patterns()
        _warn_of_other_names(source, target)
        self._warn_of_abandoned_copies(source, target)

        if differing:
            text = "Registry %s still differs from %s in %d services."
            log.info(text, target.name, source.name, differing)
        else:
            log.info("Registry %s is now in sync with %s.", target.name, source.name)
        self.on_ready(source, target)

    async def _write(
        self, reconciler: Reconciler, steps: list[SyncStep], target: Backend
    ) -> list[SyncStep]:
        """Apply the steps, and return a ``skip`` step for each rejected one.

        The timeout has no deadline. ``_follow`` makes it expire if the target's connection fails.
        """
        try:
            async with asyncio.timeout(None) as self._writes[target]:
                return await _in_own_task(_apply_steps(reconciler, steps, target))
        finally:
            self._writes.pop(target, None)

    def _warn_of_undone(self, target: Backend, steps: list[SyncStep]) -> None:
        held = [step for step in steps if step.action == "hold"]
        text = ""
        if held:
            text = (
                f"The removal of {len(held)} copies from {target.name} is held back for "
                f"{self._hold_s:g} s because {held[0].why}."
            )
        self._warn("hold", target, text)
        self._warn_of_skipped(target, [step for step in steps if step.action == "skip"])

    def _warn_of_skipped(self, target: Backend, steps: list[SyncStep]) -> None:
        """Set one warning for all skipped instances, and log the reason for each service once."""
        reasons: dict[ServiceName, str] = {}
        for step in steps:
            reasons.setdefault(step.entry.instance.service, step.why)

        before = self._skipped.get(target, {})
        self._skipped[target] = reasons

        text = ""
        if steps:
            first = steps[0].entry.instance
            text = (
                f"Cannot write {len(steps)} instances to {target.name}, such as {first.id} of "
                f"{_with_others(reasons)}"
            )
        self._warn("skip", target, text)

        # The warning above already gives the reason for the first service.
        for name, why in islice(reasons.items(), 1, None):
            if before.get(name) != why:
                log.warning("Cannot write %s to %s: %s", name, target.name, why[:WARNING_CHARS_MAX])

    @property
    def is_failing(self) -> bool:
        """Whether a registry is unreachable or rejects writes."""
        return any(topic in ("away", "write") for topic, _ in self._warnings)

    @property
    def is_ready(self) -> bool:
        """Whether the initial sync has finished in each direction, and the sync is not failing."""
        return len(self._synced) == len(self._directions) and not self.is_failing

    def _warn_of_unreadable(self, backend: Backend) -> None:
        text = ""
        if backend.unreadable:
            examples = _with_others(backend.unreadable)
            text = f"Skipping unreadable entries in {backend.name}, such as {examples}"
        self._warn("unreadable", backend, text)

    def _warn(self, topic: str, backend: Backend, text: str) -> None:
        """Set the warning for a topic, and log the warning if it has changed.

        An empty ``text`` clears the warning.
        """
        before = self._warnings.pop((topic, backend), "")
        text = text[:WARNING_CHARS_MAX]
        if text:
            self._warnings[topic, backend] = text
        if text != before:
            if text:
                log.warning("%s", text)
            self.on_warnings(sorted(self._warnings.values()))


async def _apply_steps(
    reconciler: Reconciler, steps: list[SyncStep], target: Backend
) -> list[SyncStep]:
    """Apply the changes to the target, and return a ``skip`` step for each rejected change."""
    puts = [step for step in steps if step.copy]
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


@asynccontextmanager
async def connected(backend: Backend) -> AsyncGenerator[None]:
    """Keep a backend connected for the duration of the ``async with`` block.

    The block is entered after the backend has read all instances. If connecting fails, each server
    is tried once before an error is raised.
    """
    settled = asyncio.Event()

    async def follow() -> WaypostError:
        while True:
            try:
                await _in_own_task(backend.follow())
            except Exception as error:  # noqa: BLE001 - each library has its own exceptions
                backend.attempts += 1
                if backend.attempts >= len(backend.location.addresses):
                    settled.set()
                    return _failure(backend, error)

    def note_change(_: object) -> None:
        if backend.is_current:
            settled.set()

    backend.listeners.append(note_change)
    following = asyncio.create_task(follow())

    try:
        await settled.wait()
        if following.done():
            raise following.result()
        yield
    finally:
        following.cancel()
        await asyncio.wait([following])


async def _in_own_task(work: Coroutine[None, None, _T]) -> _T:
    """Await ``work`` in a separate task, to isolate the caller from a ``TaskGroup`` failure.

    In Python 3.11.2, a failed ``TaskGroup`` leaves its parent task marked as being canceled. The
    next ``asyncio.timeout`` that expires in that task then raises ``CancelledError`` instead of
    ``TimeoutError``.
    """
    try:
        return await asyncio.create_task(work)
    except Exception as error:
        # If a TaskGroup fails while it is being canceled, it raises its own errors instead of
        # CancelledError. Restore the cancellation here, or the caller would retry and never stop.
        task = asyncio.current_task()
        if task and task.cancelling():
            raise asyncio.CancelledError from error
        raise


def _with_others(reasons: dict[str, str]) -> str:
    """Format the first name with its reason, followed by the other names."""
    first, *others = reasons
    text = f"{first}: {reasons[first].rstrip('. ')}."
    if not others:
        return text
    more = f" and {len(others) - NAMES_MAX} more" if len(others) > NAMES_MAX else ""
    return f"{text} Also skipped: {', '.join(others[:NAMES_MAX])}{more}."


def _unless_refusal_expected(step: SyncStep, target: Backend) -> SyncStep:
    """Return a ``skip`` step if the target will probably reject the write, or else ``step``."""
    refusal = target.expected_refusal(step.copy) if step.copy else ""
    return SyncStep("skip", step.entry, refusal) if refusal else step


def _warn_of_other_names(source: Backend, target: Backend) -> None:
    """Warn if the target has instances from another registry of the same type as the source.

    A registry's default name is derived from its URL. If the URL has changed, the instances that
    were synced under the old name are no longer updated or removed.
    """
    names = {entry.source for entries in target.services.values() for entry in entries.values()}
    for name in sorted(names - {source.name}):
        if name.startswith(f"{source.backend_type}-"):
            text = (
                "Registry %s also has copies from %s. If that is the same registry as %s, "
                "add ?name=%s to its URL."
            )
            log.warning(text, target.name, name, source.name, name)


def _copies_in(holder: Backend, name: ServiceName, origin: Backend) -> list[BackendEntry]:
    """Return the entries of a service that were synced from ``origin`` to ``holder``."""
    return [entry for entry in holder.services[name].values() if entry.source == origin.name]


def _warn_of_copies(origin: Backend, holder: Backend, names: Iterable[ServiceName]) -> None:
    """Name those of the services in which ``holder`` has copies from ``origin``."""
    abandoned = [name for name in sorted(names) if _copies_in(holder, name, origin)]
    if abandoned:
        text = (
            "Registry %s has copies from %s that this sync does not update: %s. Unless "
            "another sync updates them, run 'waypost sync remove' with --service for each."
        )
        log.warning(text, holder.name, origin.name, ", ".join(abandoned))


def _require_distinct(source: Backend, target: Backend) -> None:
    if source.name == target.name:
        raise Invalid(
            f"The source and the target are both {source.name}. Specify two different registries."
        )


def _failure(backend: Backend, error: BaseException) -> WaypostError:
    """Convert a backend's exception, or the first one in a group, to an error for the user."""
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseException", error.exceptions[0])  # pyright: ignore[reportUnknownMemberType]
    if isinstance(error, Unauthenticated):
        return Unauthenticated(f"Registry {backend.name} denied access: {error}")
    return Unavailable(
        f"Registry {backend.name} is unavailable: {str(error) or type(error).__name__}"
    )
