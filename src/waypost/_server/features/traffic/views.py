"""Build the responses and the Prometheus metrics that show the stored traffic."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.native.diagnostics import (
    ConsumerTraffic,
    InstanceTraffic,
    LastCall,
    ServiceTraffic,
    TrafficFigures,
    TrafficList,
    TrafficSeries,
    TrafficSummary,
    VersionTraffic,
)
from waypost._base.protocol.reports.traffic import BUCKETS_PER_DOUBLING, upper_bound_s
from waypost._server.features.traffic.merging import merge
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.series import SLOTS, Series
from waypost._server.features.traffic.slots import SLOT_S, WINDOW_SLOTS
from waypost._server.features.traffic.store import NO_VERSION
from waypost._server.features.traffic.sums import Sums, total_of
from waypost._server.features.traffic.window import Window
from waypost._server.registry.metrics import Metric, Samples, metric
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import Record, ServiceName, is_drained

# The maximum number of combinations of service, version and source in the metrics.
EXPORTED_MAX: Final = 1_000

# The buckets that Prometheus receives, with their bounds, which double from 0.4 ms to 52 s.
_EXPORTED_BUCKETS: Final = {
    bucket: f"{upper_bound_s(bucket):g}" for bucket in range(6, 60, BUCKETS_PER_DOUBLING)
}

# The version label of the calls that found no instance. An error rate must include them.
_NO_INSTANCE_LABEL: Final = "(no instance)"


class _InstanceSums(NamedTuple):
    """The sums by instance that one side, the consumers or the providers, has in a window.

    A report can span several slots. The store divides it among those slots for the sums by version,
    but adds all of it to the first slot for the sums by instance. A window's sums by instance thus
    cover a slightly different period, which ``scale`` corrects.
    """

    # The sums by instance id and version. The id is "" for an unknown instance.
    by_instance: dict[tuple[str, str], Sums]

    scale: float  # The factor that makes these sums add up to the sums by version.


async def traffic_list(traffic: Traffic, shows: Callable[[str], bool]) -> TrafficList:
    store = traffic.store
    services = dict[ServiceName, TrafficSummary]()
    async for name in cooperatively(await sorted_cooperatively(list(store.services))):
        summary = store.summary(name) if shows(name) else None
        if summary is not None:
            services[name] = summary
    return TrafficList(_has_dropped(traffic), services)


def _has_dropped(traffic: Traffic) -> bool:
    """Return True if the store has dropped reported data during the current window."""
    return traffic.store.dropped_at >= traffic.store.end - WINDOW_SLOTS


async def service_traffic(
    traffic: Traffic, name: ServiceName, shown_as: Callable[[str], str] | None
) -> ServiceTraffic:
    """Return the traffic of a service.

    ``shown_as`` returns the name to show for a consumer. If it is None, consumers are omitted.
    """
    store = traffic.store
    end = store.end
    service = store.services.get(name)
    summary = store.summary(name)
    window = store.window(name) or Window(slots=[], seconds=1.0)

    stored_total = service.total if service else Series(account="", slot=end)
    history = stored_total.read(end - SLOTS, end)
    version_histories = await _histories(service.versions if service else {}, end)

    sums_by_version = window.versions()
    version_figures = await _figures(window, sums_by_version.items())
    instances = await _instance_traffic(window, sums_by_version)
    is_partial = summary.is_partial if summary else _has_dropped(traffic)
    last_calls = await in_slices(traffic.last_calls.of(name, traffic.silence_s))
    instances = await _with_idle(instances, last_calls)
    providers = _provider_figures(window, summary)
    versions = _active_versions(version_histories, version_figures)

    return ServiceTraffic(
        is_partial=is_partial,
        current=summary,
        since_ms=traffic.since_ms,
        start_ms=traffic.unix_ms(end - SLOTS),
        step_ms=SLOT_S * 1000,
        series=history,
        versions=versions,
        instances=instances,
        consumers=None if shown_as is None else await consumer_traffic(window, shown_as),
        providers=providers,
        last_calls=[last for _, last in last_calls],
    )


async def _with_idle(
    rows: list[InstanceTraffic], last_calls: list[tuple[Record, LastCall]]
) -> list[InstanceTraffic]:
    """Give the idle instances figures of zero.

    A drained instance gets them at once, because somebody waits to stop it. Any other instance may
    only be between two calls, so it keeps the figures of the window.
    """
    by_key = {(row.id, row.version): row for row in rows}
    zero = Sums().figures(1)
    async for record, last in cooperatively(last_calls):
        key = last.id, record.instance.version
        if last.idle_by and (key not in by_key or is_drained(record)):
            by_key[key] = InstanceTraffic(*key, zero)
    return [by_key[key] for key in await sorted_cooperatively(by_key)]


async def _histories(stored: Mapping[str, Series], end: int) -> dict[str, TrafficSeries]:
    """Return the traffic of each version in the retained slots before the slot ``end``."""
    histories = dict[str, TrafficSeries]()
    async for version, series in cooperatively(list(stored.items())):
        histories[version] = series.read(end - SLOTS, end)
    return histories


def _active_versions(
    histories: dict[str, TrafficSeries], current: dict[str, TrafficFigures]
) -> list[VersionTraffic]:
    """Return a row for each version that has past or current traffic."""
    return [
        VersionTraffic(version, current.get(version), history)
        for version, history in histories.items()
        if any(history.rate) or version in current
    ]


def _provider_figures(window: Window, summary: TrafficSummary | None) -> TrafficFigures | None:
    """Return the figures from the providers' reports alone, or None if they have not reported."""
    served = [sums for slot in window.slots for sums in slot.served.values()]
    if not served or not summary:
        return None
    return replace(total_of(served).figures(window.seconds), unaccounted=summary.unaccounted)


async def _instance_traffic(window: Window, by_version: dict[str, Sums]) -> list[InstanceTraffic]:
    """Return each registered instance's figures, from its callers' and its own reports."""
    slots = window.slots
    called = await _totals(part for slot in slots for part in slot.called_by_instance.items())
    served = await _totals(part for slot in slots for part in slot.served_by_instance.items())
    consumers = _InstanceSums(called, scale=_scale(called, (slot.called for slot in slots)))
    providers = _InstanceSums(served, scale=_scale(served, (slot.served for slot in slots)))

    partly_served = {version for _, version in called.keys() - served.keys()}

    rows: list[InstanceTraffic] = []
    async for key in cooperatively(await sorted_cooperatively(called | served)):
        instance_id, version = key
        if not instance_id:
            continue

        figures = _instance_figures(key, consumers, providers, window.seconds)
        has_calls_without_id = ("", version) in called
        if key in served and has_calls_without_id and version in by_version:
            # Some consumers cannot say which instance they call. Their calls would look unaccounted
            # for on every instance, so show the share of the whole version instead.
            figures = replace(figures, unaccounted=by_version[version].unaccounted_share)
        elif figures.unaccounted and version in by_version and version not in partly_served:
            # The sums by instance are not divided among the slots, so the two sides differ most
            # after a change. An instance cannot have more unaccounted requests than its version.
            most = by_version[version].unaccounted / (served[key].requests * providers.scale)
            figures = replace(figures, unaccounted=min(figures.unaccounted, round(most, 3)))
        rows.append(InstanceTraffic(instance_id, version, figures))
    return rows


def _instance_figures(
    key: tuple[str, str], consumers: _InstanceSums, providers: _InstanceSums, seconds: float
) -> TrafficFigures:
    """Return the figures of one instance in a window of ``seconds``.

    The scale is applied by dividing the period, which corrects the rate but not the counts.
    """
    called = consumers.by_instance.get(key)
    served = providers.by_instance.get(key)
    if called is None:
        return merge(None, served).figures(seconds / providers.scale)

    if served is not None:  # The two sides can be merged only if they have the same scale.
        served = served.scaled(providers.scale / consumers.scale)
    return merge(called, served).figures(seconds / consumers.scale)


def _scale(
    by_instance: dict[tuple[str, str], Sums], slots_by_version: Iterable[dict[str, Sums]]
) -> float:
    """Return the ratio of one side's requests by version to its requests by instance."""
    instance_requests = sum(sums.requests for sums in by_instance.values())
    version_requests = sum(
        sums.requests
        for by_version in slots_by_version
        for version, sums in by_version.items()
        if version != NO_VERSION
    )
    if not instance_requests or not version_requests:
        return 1
    return version_requests / instance_requests


async def consumer_traffic(window: Window, shown_as: Callable[[str], str]) -> list[ConsumerTraffic]:
    parts = (
        (shown_as(consumer), sums)
        for slot in window.slots
        for (consumer, _), sums in slot.consumers.items()
    )
    figures = await _figures(window, parts)
    return [ConsumerTraffic(name, traffic) for name, traffic in figures.items()]


async def _totals[K: (str, tuple[str, str])](parts: Iterable[tuple[K, Sums]]) -> dict[K, Sums]:
    """Add up the sums that have the same key."""
    totals: dict[K, Sums] = {}
    async for key, sums in cooperatively(parts):
        totals[key] = total_of((totals[key], sums)) if key in totals else sums
    return totals


async def _figures(window: Window, parts: Iterable[tuple[str, Sums]]) -> dict[str, TrafficFigures]:
    """Add up the sums that have the same key, and return their figures in the order of the keys."""
    totals = await _totals(parts)
    return {
        key: totals[key].figures(window.seconds)
        async for key in cooperatively(await sorted_cooperatively(totals))
    }


async def traffic_metrics(traffic: Traffic, shows: Callable[[str], bool]) -> list[Metric]:
    """Return the traffic metrics of the services that ``shows`` accepts.

    The counters include only the reports of this node's own clients, so that Prometheus can add up
    the counters of all nodes.
    """
    samples = defaultdict[str, Samples](list)
    unlisted = 0
    store = traffic.store

    async for name, version, reporter_kind, sums in cooperatively(store.own_counts()):
        if not shows(name):
            continue
        if len(samples["requests"]) == EXPORTED_MAX:
            unlisted += 1
            continue

        version_label = _NO_INSTANCE_LABEL if version == NO_VERSION else version
        labels = {"service": name, "version": version_label, "source": reporter_kind}
        samples["requests"].append((labels, sums.requests))
        samples["errors"].append((labels, sums.errors))
        samples["client_errors"].append((labels, sums.client_errors))
        samples["overdue"].append((labels, sums.overdue))
        samples["latency"] += _histogram(labels, sums)
        for status, count in sums.by_status().items():
            samples["statuses"].append((labels | {"status": status}, count))

    async for name in cooperatively(list(store.services)):
        if len(samples["unaccounted"]) == EXPORTED_MAX:
            break
        outline = store.outline(name)
        summary = store.summary(name) if outline and outline.has_providers and shows(name) else None
        if summary is not None and summary.unaccounted is not None:
            samples["unaccounted"].append(({"service": name}, summary.unaccounted))

    failing = filter(shows, traffic.call_health.failing)
    return [
        metric("waypost_traffic_calls_failing", [({"service": name}, 1) for name in failing]),
        metric("waypost_traffic_requests_total", samples["requests"]),
        metric("waypost_traffic_errors_total", samples["errors"]),
        metric("waypost_traffic_client_errors_total", samples["client_errors"]),
        metric("waypost_traffic_statuses_total", samples["statuses"]),
        metric("waypost_traffic_unaccounted_ratio", samples["unaccounted"]),
        metric("waypost_traffic_overdue_total", samples["overdue"]),
        metric("waypost_traffic_latency_seconds", samples["latency"]),
        metric("waypost_traffic_unlisted", unlisted),
    ]


def _histogram(labels: dict[str, str], sums: Sums) -> Samples:
    """Return the cumulative buckets of a latency histogram, followed by its sum."""
    cumulative = list(accumulate(sums.latency))
    # Reports have no exact sum, so take each attempt to lie in the middle of its bucket.
    counts = enumerate(sums.latency)
    sum_s = sum(upper_bound_s(bucket - 0.5) * count for bucket, count in counts if count)
    samples: Samples = [
        ({**labels, "le": bound}, cumulative[bucket]) for bucket, bound in _EXPORTED_BUCKETS.items()
    ]
    samples.append((labels | {"le": "+Inf"}, cumulative[-1]))
    samples.append((labels, sum_s))
    return samples
