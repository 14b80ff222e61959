"""Builds the responses and the Prometheus metrics that show the stored traffic."""

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Final, TypeVar

from waypost._protocol.diagnostics import (
    ConsumerTraffic,
    InstanceTraffic,
    ServiceTraffic,
    TrafficFigures,
    TrafficList,
    TrafficSeries,
    TrafficSummary,
    VersionTraffic,
)
from waypost._protocol.traffic import BUCKETS, BUCKETS_PER_DOUBLING, Counts, upper_bound_s
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.store import SLOT_S, SLOTS, WINDOW_SLOTS, Series, Window
from waypost._server.features.traffic.sums import Sums, total_of
from waypost._server.registry.metrics import Metric, metric
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.model import ServiceName

EXPORTED_MAX: Final = 1_000
"""The maximum number of versions in the Prometheus metrics, which bounds label cardinality."""
_EXPORTED_BUCKETS: Final = range(6, 60, BUCKETS_PER_DOUBLING)
"""The buckets that Prometheus receives, which double from 0.4 ms to 52 s."""
_K = TypeVar("_K", str, tuple[str, str])


async def traffic_list(traffic: Traffic, shows: Callable[[str], bool]) -> TrafficList:
    """Return the current traffic of the services that ``shows`` accepts."""
    store, services = traffic.store, dict[ServiceName, TrafficSummary]()
    async for name in cooperatively(await sorted_cooperatively(list(store.services))):
        if shows(name) and (summary := store.summary(name)) is not None:
            services[name] = summary
    return TrafficList(traffic.is_collected, _has_dropped(traffic), services)


def _has_dropped(traffic: Traffic) -> bool:
    return traffic.store.dropped_at >= traffic.store.end - WINDOW_SLOTS


async def service_traffic(
    traffic: Traffic, name: ServiceName, shown_as: Callable[[str], str] | None
) -> ServiceTraffic:
    """Return the traffic of a service.

    ``shown_as`` returns the name to show for a consumer. If it is None, consumers are omitted.
    """
    store = traffic.store
    end, service, summary = store.end, store.services.get(name), store.summary(name)
    window = store.window(name) or Window([], 1.0)
    total = (service.total if service else Series(end)).read(end - SLOTS, end)
    series: dict[str, TrafficSeries] = {
        version: each.read(end - SLOTS, end)
        async for version, each in cooperatively(list(service.versions.items()) if service else ())
    }
    versions = await _figures(window, (p for slot in window.slots for p in slot.versions.items()))
    instances = await _instance_traffic(window)
    return ServiceTraffic(
        traffic.is_collected,
        summary.is_partial if summary else _has_dropped(traffic),
        summary,
        traffic.since_ms,
        traffic.unix_ms(end - SLOTS),
        SLOT_S * 1000,
        total,
        [
            VersionTraffic(version, versions.get(version), each)
            for version, each in series.items()
            if any(each.rate) or version in versions
        ],
        instances,
        None if shown_as is None else await consumer_traffic(window, shown_as),
    )


async def _instance_traffic(window: Window) -> list[InstanceTraffic]:
    parts = [part for slot in window.slots for part in slot.instances.items()]
    if not parts:
        return []
    # These sums include whole reports, so scale their rates to add up to that of the service.
    total = sum(sums.requests for slot in window.slots for sums in slot.versions.values())
    whole = sum(sums.requests for _, sums in parts)
    seconds = window.seconds * (whole / total if whole and total else 1)
    figures = await _figures(window._replace(seconds=seconds), parts)
    return [
        InstanceTraffic(*key, each) async for key, each in cooperatively(figures.items()) if key[0]
    ]


async def consumer_traffic(window: Window, shown_as: Callable[[str], str]) -> list[ConsumerTraffic]:
    """Return the uncapped traffic of each consumer of a service."""
    parts, capped = list[tuple[str, Sums]](), set[str]()
    for slot in window.slots:
        async for (consumer, identity), sums in cooperatively(slot.consumers.items()):
            parts.append((shown := shown_as(consumer), sums))
            if identity in slot.capped:
                capped.add(shown)
    figures = await _figures(window, parts)
    return [ConsumerTraffic(name, each, name in capped) for name, each in figures.items()]


async def _figures(window: Window, parts: Iterable[tuple[_K, Sums]]) -> dict[_K, TrafficFigures]:
    """Add up the sums that have the same key, and return their figures in the order of the keys."""
    totals: dict[_K, Sums] = {}
    async for key, sums in cooperatively(parts):
        totals[key] = total_of((totals[key], sums)) if key in totals else sums
    return {
        key: totals[key].figures(window.seconds)
        async for key in cooperatively(await sorted_cooperatively(totals))
    }


async def traffic_metrics(traffic: Traffic, shows: Callable[[str], bool]) -> list[Metric]:
    """Return the uncapped attempts of this node's own clients, so that nodes can be summed."""
    samples = defaultdict[str, list[tuple[dict[str, str], float]]](list)
    unlisted = 0
    async for name, version, counts in cooperatively(traffic.store.own_counts()):
        if not (counts.requests or counts.overdue) or not shows(name):
            continue
        if len(samples["requests"]) == EXPORTED_MAX:
            unlisted += 1
            continue
        labels = {"service": name, "version": version}
        samples["requests"].append((labels, counts.requests))
        samples["errors"].append((labels, counts.errors))
        samples["client_errors"].append((labels, counts.client_errors))
        samples["overdue"].append((labels, counts.overdue))
        samples["latency"] += _histogram(labels, counts)
    async for name in cooperatively(list(traffic.store.services)):
        if traffic.store.is_disputed(name) and shows(name):
            samples["disputed"].append(({"service": name}, 1))
    failing = filter(shows, traffic.call_health.failing)
    return [
        metric("waypost_traffic_calls_failing", [({"service": name}, 1) for name in failing]),
        metric("waypost_traffic_requests_total", samples["requests"]),
        metric("waypost_traffic_errors_total", samples["errors"]),
        metric("waypost_traffic_client_errors_total", samples["client_errors"]),
        metric("waypost_traffic_overdue_total", samples["overdue"]),
        metric("waypost_traffic_latency_seconds", samples["latency"]),
        metric("waypost_traffic_disputed", samples["disputed"][:EXPORTED_MAX]),
        metric("waypost_traffic_unlisted", unlisted),
    ]


def _histogram(labels: dict[str, str], counts: Counts) -> list[tuple[dict[str, str], float]]:
    below = list(accumulate(counts.latency.get(bucket, 0) for bucket in range(BUCKETS)))
    # Reports have no exact sum, so take each attempt to lie in the middle of its bucket.
    sum_s = sum(upper_bound_s(bucket - 0.5) * count for bucket, count in counts.latency.items())
    return [
        *((labels | {"le": f"{upper_bound_s(n):g}"}, below[n]) for n in _EXPORTED_BUCKETS),
        (labels | {"le": "+Inf"}, below[-1]),
        (labels, sum_s),
    ]
