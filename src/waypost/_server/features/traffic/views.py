"""Builds the responses and the Prometheus metrics that show the stored traffic."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Final, TypeVar

from msgspec.structs import replace

from waypost._protocol.native.diagnostics import (
    ConsumerTraffic,
    InstanceTraffic,
    ServiceTraffic,
    TrafficFigures,
    TrafficList,
    TrafficSeries,
    TrafficSummary,
    VersionTraffic,
)
from waypost._protocol.reports.traffic import BUCKETS_PER_DOUBLING, upper_bound_s
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.series import SLOT_S, SLOTS, Series
from waypost._server.features.traffic.slots import Window
from waypost._server.features.traffic.store import NO_VERSION, WINDOW_SLOTS
from waypost._server.features.traffic.sums import Sums, merge, total_of
from waypost._server.registry.metrics import Metric, metric
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.model import ServiceName

EXPORTED_MAX: Final = 1_000
"""The maximum number of versions, times their sources, in the metrics. It bounds cardinality."""
_EXPORTED_BUCKETS: Final = range(6, 60, BUCKETS_PER_DOUBLING)
"""The buckets that Prometheus receives, which double from 0.4 ms to 52 s."""
_NO_INSTANCE_LABEL: Final = "(no instance)"
"""The version of the calls that found no instance. An error rate must include them."""
_K = TypeVar("_K", str, tuple[str, str])


async def traffic_list(traffic: Traffic, shows: Callable[[str], bool]) -> TrafficList:
    """Return the current traffic of the services that ``shows`` accepts."""
    store = traffic.store
    services = dict[ServiceName, TrafficSummary]()
    async for name in cooperatively(await sorted_cooperatively(list(store.services))):
        if shows(name) and (summary := store.summary(name)) is not None:
            services[name] = summary
    return TrafficList(_has_dropped(traffic), services)


def _has_dropped(traffic: Traffic) -> bool:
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

    total_series = service.total if service else Series(owner="", slot=end)
    total = total_series.read(end - SLOTS, end)
    stored_versions = list(service.versions.items()) if service else []
    series = dict[str, TrafficSeries]()
    async for version, stored in cooperatively(stored_versions):
        series[version] = stored.read(end - SLOTS, end)

    by_version = window.versions()
    versions = await _figures(window, by_version.items())
    instances = await _instance_traffic(window, by_version)

    served = [sums for slot in window.slots for sums in slot.served.values()]
    providers = None
    if served and summary:
        providers = replace(
            total_of(served).figures(window.seconds), unaccounted=summary.unaccounted
        )

    active_versions = [
        VersionTraffic(version, versions.get(version), points)
        for version, points in series.items()
        if any(points.rate) or version in versions
    ]
    return ServiceTraffic(
        is_partial=summary.is_partial if summary else _has_dropped(traffic),
        current=summary,
        since_ms=traffic.since_ms,
        start_ms=traffic.unix_ms(end - SLOTS),
        step_ms=SLOT_S * 1000,
        series=total,
        versions=active_versions,
        instances=instances,
        consumers=None if shown_as is None else await consumer_traffic(window, shown_as),
        providers=providers,
    )


async def _instance_traffic(window: Window, by_version: dict[str, Sums]) -> list[InstanceTraffic]:
    """Return each registered instance's figures, from its callers' and its own reports."""
    slots = window.slots
    called = await _totals(part for slot in slots for part in slot.instances.items())
    served = await _totals(part for slot in slots for part in slot.served_by_instance.items())
    called_scale = _scale(called, (slot.versions for slot in slots))
    served_scale = _scale(served, (slot.served for slot in slots))

    rows: list[InstanceTraffic] = []
    async for key in cooperatively(await sorted_cooperatively(called | served)):
        instance_id, version = key
        if not instance_id:
            continue

        own = served.get(key)
        if key in called:
            scale = called_scale
            factor = served_scale / called_scale
            sums = merge(called[key], own.scaled(factor, factor) if own else None)
        else:
            scale = served_scale
            sums = merge(None, own)
        figures = sums.figures(window.seconds / scale)

        has_calls_without_id = ("", version) in called
        if own and has_calls_without_id and version in by_version:
            # Some consumers cannot say which instance they call. Their calls would look unaccounted
            # for on every instance, so show the share of the whole version instead.
            figures = replace(figures, unaccounted=by_version[version].unaccounted_share)
        rows.append(InstanceTraffic(instance_id, version, figures))
    return rows


def _scale(instances: dict[tuple[str, str], Sums], slots: Iterable[dict[str, Sums]]) -> float:
    """Return the factor by which the sums by instance must be scaled to match those by version.

    The two differ because the store divides a report among the slots only for the sums by version.
    """
    whole = sum(sums.requests for sums in instances.values())
    total = sum(sums.requests for slot in slots for key, sums in slot.items() if key != NO_VERSION)
    return total / whole if whole and total else 1


async def consumer_traffic(window: Window, shown_as: Callable[[str], str]) -> list[ConsumerTraffic]:
    """Return the traffic of each consumer of a service."""
    parts = (
        (shown_as(consumer), sums)
        for slot in window.slots
        for (consumer, _), sums in slot.consumers.items()
    )
    figures = await _figures(window, parts)
    return [ConsumerTraffic(name, traffic) for name, traffic in figures.items()]


async def _totals(parts: Iterable[tuple[_K, Sums]]) -> dict[_K, Sums]:
    totals: dict[_K, Sums] = {}
    async for key, sums in cooperatively(parts):
        totals[key] = total_of((totals[key], sums)) if key in totals else sums
    return totals


async def _figures(window: Window, parts: Iterable[tuple[_K, Sums]]) -> dict[_K, TrafficFigures]:
    """Add up the sums that have the same key, and return their figures in the order of the keys."""
    totals = await _totals(parts)
    return {
        key: totals[key].figures(window.seconds)
        async for key in cooperatively(await sorted_cooperatively(totals))
    }


async def traffic_metrics(traffic: Traffic, shows: Callable[[str], bool]) -> list[Metric]:
    """Return the attempts of this node's own clients, so that nodes can be summed."""
    samples = defaultdict[str, list[tuple[dict[str, str], float]]](list)
    unlisted = 0
    store = traffic.store

    async for name, version, source, sums in cooperatively(store.own_counts()):
        if not shows(name):
            continue
        if len(samples["requests"]) == EXPORTED_MAX:
            unlisted += 1
        else:
            shown = _NO_INSTANCE_LABEL if version == NO_VERSION else version
            labels = {"service": name, "version": shown, "source": source}
            samples["requests"].append((labels, sums.requests))
            samples["errors"].append((labels, sums.errors))
            samples["client_errors"].append((labels, sums.client_errors))
            samples["overdue"].append((labels, sums.overdue))
            samples["latency"] += _histogram(labels, sums)
            for status, count in sums.by_status().items():
                samples["statuses"].append((labels | {"status": status}, count))

    async for name in cooperatively(list(store.services)):
        if not shows(name) or (summary := store.summary(name)) is None:
            continue
        if summary.unaccounted is not None:
            samples["unaccounted"].append(({"service": name}, summary.unaccounted))

    failing = filter(shows, traffic.call_health.failing)
    return [
        metric("waypost_traffic_calls_failing", [({"service": name}, 1) for name in failing]),
        metric("waypost_traffic_requests_total", samples["requests"]),
        metric("waypost_traffic_errors_total", samples["errors"]),
        metric("waypost_traffic_client_errors_total", samples["client_errors"]),
        metric("waypost_traffic_statuses_total", samples["statuses"]),
        metric("waypost_traffic_unaccounted_ratio", samples["unaccounted"][:EXPORTED_MAX]),
        metric("waypost_traffic_overdue_total", samples["overdue"]),
        metric("waypost_traffic_latency_seconds", samples["latency"]),
        metric("waypost_traffic_unlisted", unlisted),
    ]


def _histogram(labels: dict[str, str], sums: Sums) -> list[tuple[dict[str, str], float]]:
    below = list(accumulate(sums.latency))
    # Reports have no exact sum, so take each attempt to lie in the middle of its bucket.
    sum_s = sum(upper_bound_s(bucket - 0.5) * count for bucket, count in enumerate(sums.latency))
    samples = list[tuple[dict[str, str], float]]()
    for bucket in _EXPORTED_BUCKETS:
        samples.append((labels | {"le": f"{upper_bound_s(bucket):g}"}, below[bucket]))
    samples.append((labels | {"le": "+Inf"}, below[-1]))
    samples.append((labels, sum_s))
    return samples
