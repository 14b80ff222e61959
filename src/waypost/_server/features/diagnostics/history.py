"""Query past changes and deployments, and reconstruct a service at an earlier time.

Timestamps come from the leader's wall clock and are stored in each log entry, so every member
returns the same result.

Changes are returned in pages, newest first. A response's ``before`` is the oldest revision on its
page, or 0 on the last page. The client sends that value as ``before`` to get the next page, and 0
to get the first one. A request's ``time_ms`` is the earliest time of interest. The last page has
``is_complete=False`` if the history has already discarded changes from after that time.

``shows_author`` tests whether the client may see who changed a service. A history's ``floor`` is 0
until it has discarded old changes.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import takewhile
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.json_views import instance_view
from waypost._base.protocol.native.diagnostics import (
    LIMIT_MAX,
    Difference,
    InstanceEvent,
    PastCallSettings,
    PastChange,
    PastChanges,
    PastService,
    PastSplit,
)
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.routing.rules import RoutingRule, event_of, rollout_text, split_of
from waypost._server.catalog.history import EntryChanges, History
from waypost._server.catalog.rows import Row, key_of, pack, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.routing import RuleChange, RuleHistory
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.errors import Invalid, TooOld
from waypost.model import ChangeKind, InstanceId, Record, ServiceName, is_drained

NOW_MS: Final = 1 << 53  # A timestamp that means "now", independent of any clock.

# The maximum number of deployments, and of splits. More marks would hide a chart.
RELEASES_MAX: Final = 100


async def changes_of(
    history: History,
    request: Inspect,
    shows: Callable[[str], bool],
    shows_author: Callable[[str], bool],
    in_id: str = "",
) -> PastChanges:
    """Return the changes that match a request and have ``in_id`` in their id, newest first.

    All changes of a revision are returned together, so the result may have more than
    ``request.limit`` changes.
    """
    if not 0 < request.limit <= LIMIT_MAX:
        raise Invalid(
            f"The limit must be between 1 and {LIMIT_MAX}, but is {request.limit}. Use 'before' "
            "to fetch more changes.",
            field="limit",
        )

    changes: list[PastChange] = []
    rows: list[tuple[ServiceName, Row]] = []
    packed_id = pack(request.id) if request.id else b""  # Every row contains b"".
    before = request.before or history.revision + 1
    next_before = 0
    is_complete = True
    async for entry in cooperatively(history.backwards(request.service, before, request.id)):
        if _time_ms(entry) < request.time_ms:
            break  # The remaining changes are older than requested, so this is the last page.

        async for service, kind, author, row in cooperatively(entry.changes[::-1]):
            is_wanted = request.service in ("", service) and packed_id in row and shows(service)
            # Searching the packed row spares most rows the unpacking.
            if not is_wanted or (in_id and in_id not in row.decode(errors="ignore").lower()):
                continue

            record = unpack(row)
            with_names = shows_author(service)
            if request.id in ("", record.instance.id) and in_id in record.instance.id.lower():
                change = PastChange(
                    revision=entry.revision,
                    time_ms=_time_ms(entry),
                    kind=kind,
                    protocol=author.protocol,
                    by=author.name if with_names else "",
                    address=author.address if with_names else "",
                    instance=instance_view(record),
                    event=_event_of(kind, record),
                )
                changes.append(change)
                rows.append((service, row))

        if len(changes) >= request.limit:
            next_before = entry.revision
            break
    else:  # The history has no older changes, so this is the last page.
        is_complete = _begins_ms(history) <= request.time_ms

    await _add_differences(history, changes, rows)
    return PastChanges(changes, before=next_before, is_complete=is_complete)


async def _add_differences(
    history: History, changes: list[PastChange], rows: list[tuple[ServiceName, Row]]
) -> None:
    """Fill in the ``differences`` of a page's changes. ``rows`` has the row of each.

    A row has only the state after its change, which keeps writes cheap. The state before it is the
    instance's previous row, on this page or anywhere in the older history.
    """
    waiting = dict[bytes, int]()  # The position of each change that still lacks its previous row

    def compare(key: bytes, previous: Row) -> None:
        position = waiting.pop(key)
        differences = _differences(unpack(previous), unpack(rows[position][1]))
        changes[position] = replace(changes[position], differences=differences)

    async for position, (_, row) in cooperatively(enumerate(rows)):
        key = key_of(row)
        if key in waiting:
            compare(key, row)
        if changes[position].kind == "changed":
            waiting[key] = position
    if not waiting:
        return

    keys = defaultdict[ServiceName, set[bytes]](set)
    for key, position in waiting.items():
        keys[rows[position][0]].add(key)
    async for found in cooperatively(history.last_rows(keys, changes[-1].revision)):
        async for key, row in cooperatively(found.items()):
            compare(key, row)


def _differences(before: Record, after: Record) -> list[Difference]:
    old = _field_texts(before)
    new = _field_texts(after)
    return [
        Difference(field, old.get(field, ""), new.get(field, ""))
        for field in old | new
        if old.get(field) != new.get(field)
    ]


def _field_texts(record: Record) -> dict[str, str]:
    instance = record.instance
    return {
        "health": _event_of("changed", record),
        "version": instance.version,
        "weight": str(1 if instance.weight is None else instance.weight).removesuffix(".0"),
        "host": instance.host,
        "port": str(instance.port),
        "zone": instance.zone,
        "node": instance.node,
        "tags": ", ".join(instance.tags),
        "incarnation": str(instance.incarnation),
        **{f"ports.{name}": str(port) for name, port in instance.ports.items()},
        **{f"meta.{key}": value or '""' for key, value in instance.meta.items()},
    }


def _event_of(kind: ChangeKind, record: Record) -> InstanceEvent:
    if kind != "down":
        return "suspect" if record.suspect else record.health
    # A drained instance was about to stop, even if its process exits without deregistering.
    return "removed" if record.cause == "removed" or is_drained(record) else "lost"


async def with_rules(
    page: PastChanges,
    history: RuleHistory,
    request: Inspect,
    shows: Callable[[str], bool],
    shows_author: Callable[[str], bool],
) -> PastChanges:
    """Add the changes to splits and call settings to a page, and cut it to the limit again.

    ``page`` is the result of ``changes_of``, which has only the changes to instances.
    """
    events = await _rule_changes(history, request, page.before, shows, shows_author)

    revisions = [change.revision for change in page.changes]
    revisions += [event.revision for event in events]
    if events and len(revisions) >= request.limit:
        # Keep the newest ``limit`` changes. The older ones follow on the next page.
        oldest_kept = sorted(revisions)[-request.limit]
        return _page_of(page.changes, events, oldest=oldest_kept, is_complete=True)

    is_last_page = not page.before
    has_discarded_rules = history.floor > 0 and history.floor_ms >= request.time_ms
    has_gap = is_last_page and has_discarded_rules
    is_complete = page.is_complete and not has_gap
    return _page_of(page.changes, events, oldest=page.before, is_complete=is_complete)


def _page_of(
    changes: list[PastChange],
    events: list[PastSplit | PastCallSettings],
    *,
    oldest: int,
    is_complete: bool,
) -> PastChanges:
    """Build a page that reaches back to revision ``oldest``, or the last page if that is 0."""
    events = [event for event in events if event.revision >= oldest]
    return PastChanges(
        changes=[change for change in changes if change.revision >= oldest],
        before=oldest,
        is_complete=is_complete,
        splits=[event for event in events if isinstance(event, PastSplit)],
        call_settings=[event for event in events if isinstance(event, PastCallSettings)],
    )


async def _rule_changes(
    history: RuleHistory,
    request: Inspect,
    oldest: int,
    shows: Callable[[str], bool],
    shows_author: Callable[[str], bool],
) -> list[PastSplit | PastCallSettings]:
    """Return the requested changes to routing rules, newest first, back to revision ``oldest``."""
    events: list[PastSplit | PastCallSettings] = []
    async for change in cooperatively(list(reversed(history.changes))):
        revision = change.revision
        service = change.service
        # Exceed the limit if necessary, so that the changes of one revision stay together.
        is_full = len(events) >= request.limit and revision < events[-1].revision
        is_too_old = revision < oldest or change.time_ms < request.time_ms
        if is_full or is_too_old:
            break

        was_on_earlier_page = bool(request.before) and revision >= request.before
        if not was_on_earlier_page and request.service in ("", service) and shows(service):
            events.append(_past_rule(change, with_names=shows_author(service)))
    return events


def _past_rule(change: RuleChange, *, with_names: bool) -> PastSplit | PastCallSettings:
    author = change.author
    by = author.name if with_names else ""
    address = author.address if with_names else ""

    if change.calls is not None:  # The change is to the call settings, and not to the split.
        return PastCallSettings(
            change.revision,
            change.time_ms,
            author.protocol,
            by,
            address,
            change.service,
            change.calls,
        )

    split = split_of(change.service, change.rule, with_names=with_names)
    why = ""
    if split.rollout is not None:
        why = f"version {split.rollout.version}: {rollout_text(split.rollout)}"
    elif author.is_node:
        # The registry has changed the rule by itself, outside a rollout. It does that when a new
        # version registers while only rejected versions run. It then accepts those versions again,
        # so that the new one does not get all calls at once.
        why = "the rejected versions that ran have become the baseline of a new one"
    return PastSplit(
        change.revision, change.time_ms, author.protocol, by, address, split, event_of(split), why
    )


async def service_at(catalog: Catalog, service: ServiceName, time_ms: int) -> PastService:
    """Reconstruct a service at ``time_ms`` by undoing all later changes.

    Raises:
        TooOld: The history does not reach back that far.
    """
    if time_ms >= NOW_MS:
        current = await list_cooperatively(catalog.records(service))
        return PastService(current, [], await _rule_at(catalog, service, time_ms))

    first_ms = _begins_ms(catalog.history)
    if time_ms < first_ms:
        begins = datetime.fromtimestamp(first_ms / 1000, UTC)
        raise TooOld(f"The history begins at {begins:%F %T} UTC. Choose a later time.")

    # Capture both sources before pausing, so that the history ends where the records begin.
    present = catalog.records(service)
    rows = rows_of(catalog.history, service, catalog.revision)
    records = {record.instance.id: record async for record in cooperatively(present)}

    # Walk backward through the changes. A row has only the state after its change, so an instance
    # that changed after ``time_ms`` stays in ``uncertain`` until the walk finds its state at that
    # time. For example, an instance registered at 10:00 and turned critical at 10:20. For 10:10,
    # the row of 10:20 makes it uncertain, and the row of 10:00 settles it. If the history has
    # discarded the row of 10:00, the instance stays uncertain, with the row of 10:20 as the best
    # guess.
    uncertain: set[InstanceId] = set()
    async for at_ms, kind, row in cooperatively(rows):
        record = unpack(row)
        instance_id = record.instance.id
        is_later = at_ms > time_ms
        if not is_later and not uncertain:
            break

        if is_later and kind == "up":  # The instance did not exist yet.
            uncertain.discard(instance_id)
            records.pop(instance_id, None)
        elif is_later:
            uncertain.add(instance_id)
            records[instance_id] = record
        elif instance_id in uncertain:  # This is its last change up to ``time_ms``.
            uncertain.remove(instance_id)
            if kind == "down":
                records.pop(instance_id, None)
            else:
                records[instance_id] = record

    rule = await _rule_at(catalog, service, time_ms)
    return PastService(list(records.values()), sorted(uncertain), rule)


async def _rule_at(catalog: Catalog, service: ServiceName, time_ms: int) -> RoutingRule | None:
    """Return a service's rule at ``time_ms``, or None if it had none or that is unknown."""
    rule = catalog.routing(service)
    async for change in cooperatively(list(reversed(catalog.rule_history.changes))):
        if change.service == service and change.calls is None:
            if change.time_ms <= time_ms:
                rule = change.rule
                break
            rule = None  # The rule was changed later, so only an earlier change can show it.

    return None if rule is None else rule.anonymous()


def rows_of(
    history: History, service: ServiceName, last: int
) -> Iterator[tuple[int, ChangeKind, Row]]:
    """Yield the time, kind and row of a service's changes, from revision ``last`` backward."""
    for entry in history.backwards(service, last + 1):
        for name, kind, _, row in reversed(entry.changes):
            if name == service:
                yield _time_ms(entry), kind, row


def _time_ms(entry: EntryChanges) -> int:
    """Return the leader's wall time of an entry, or its cluster time if it has no wall time."""
    return entry.wall_ms or entry.at_ms


def _begins_ms(history: History) -> int:
    """Return the start time of the retained history, or 0 if no history has been discarded."""
    if not history.floor:
        return 0
    oldest = next(iter(history.entries()), None)
    return history.floor_ms if oldest is None else _time_ms(oldest)


class Deployment(msgspec.Struct, frozen=True):
    """The arrival of the first instance of a version."""

    time_ms: int
    version: str


class Releases(msgspec.Struct, frozen=True):
    """The latest deployments and changes to the split of a service, newest first."""

    deployments: list[Deployment]
    splits: list[PastSplit]


async def deployments_of(catalog: Catalog, service: ServiceName, since_ms: int) -> list[Deployment]:
    """Return the deployments after a time, or all that are still in the history, newest first.

    Adding an instance of a running version is no deployment, and neither is restarting all of them.
    """
    since_ms = max(since_ms, _begins_ms(catalog.history))
    before = await service_at(catalog, service, since_ms)
    versions = {
        record.instance.id: record.instance.version
        async for record in cooperatively(before.records)
    }
    # Replay the changes, and track the version of each instance and the instances per version.
    counts = Counter(versions.values())
    last_stopped = ""  # The version of the instance that was removed or replaced most recently.

    rows = rows_of(catalog.history, service, catalog.revision)

    def is_recent(change: tuple[int, object, object]) -> bool:
        time_ms, _kind, _row = change
        return time_ms > since_ms

    changes = await list_cooperatively(takewhile(is_recent, rows))

    deployments = deque[Deployment](maxlen=RELEASES_MAX)
    async for time_ms, kind, row in cooperatively(reversed(changes)):
        instance = unpack(row).instance
        version = instance.version
        is_running = kind != "down"

        # Judge the change by the state before it.
        is_first_instance = is_running and counts[version] == 0
        is_restart = not versions and version == last_stopped
        if version and is_first_instance and not is_restart:
            deployments.appendleft(Deployment(time_ms, version))

        # Then apply the change, which ends or replaces any earlier record of the instance.
        if instance.id in versions:
            last_stopped = versions.pop(instance.id)
            counts[last_stopped] -= 1
        if is_running:
            versions[instance.id] = version
            counts[version] += 1

    return list(deployments)
