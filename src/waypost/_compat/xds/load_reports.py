"""Count the calls of a proxyless gRPC client from its load reports (LRS).

A client reports its successes and errors for each locality, whose name includes the version of its
endpoints. The reports are coarse:

- They have no instance, latency or status. Every status other than OK is an error.
- They do not distinguish a call from its attempts, so each retry counts as another call.
- They omit the calls that found no connected instance.

See "LRS" in gRFC A27, and Envoy's ``lrs.proto`` and ``load_report.proto``.
"""

from collections.abc import Iterator
from typing import Any, Final

from waypost._base.protocol.reports.statuses import UNKNOWN
from waypost._compat.xds.names import version_in
from waypost._compat.xds.report_reader import CHARS_PER_ENTRY, STEP_COST, ReportReader
from waypost._compat.xds.schema import duration, encode, parse
from waypost.errors import Invalid
from waypost.model import ServiceName
from waypost.model._limits import STRING_CHARS_MAX

_AGE_S_MAX: Final = 3600  # The longest period of a report. The node retains no older traffic.
_SUCCESS: Final = ""

# The number of log entries that take as long to read as a cluster or a locality.
_ITEM_COST: Final = 2


class LoadReports(ReportReader):
    reporter = "grpc"

    def request(self, interval_s: float) -> bytes:
        fields = {"load_reporting_interval": duration(interval_s), "send_all_clusters": True}
        return encode("envoy.service.load_stats.v3.LoadStatsResponse", fields)

    def read(self, data: bytes) -> Iterator[int]:
        """Count the calls in a ``LoadStatsRequest``."""
        message = parse("envoy.service.load_stats.v3.LoadStatsRequest", data)
        if message.node.user_agent_name == "envoy":
            raise Invalid(
                "Envoy's load reports would count the requests in its access logs twice. Remove "
                "load_stats_config, and configure the access log service instead."
            )

        self._identify(message)
        self.age_s = 0.0
        cost = 0

        for cluster in message.cluster_stats:
            name = cluster.cluster_name
            if service := self._service_of(name):
                interval = cluster.load_report_interval
                age_s = min(interval.seconds + interval.nanos / 1e9, _AGE_S_MAX)
                self.age_s = max(self.age_s, age_s)
                if cluster.total_dropped_requests:
                    self.tally.calls[service, "failed"] += cluster.total_dropped_requests
                for stats in cluster.upstream_locality_stats:
                    self._count(service, stats)
                    cost += _ITEM_COST
                    if cost >= STEP_COST:
                        yield cost
                        cost = 0

            cost += _ITEM_COST + len(name) // CHARS_PER_ENTRY
            if cost >= STEP_COST:
                yield cost
                cost = 0
        yield cost

    def _count(self, service: ServiceName, stats: Any) -> None:
        """Count a locality's requests, both as attempts (``tally.add``) and as calls."""
        tally = self.tally
        sub_zone = stats.locality.sub_zone
        # The region names a remote site. Attempts are counted only for this site's instances, and
        # only if the sub-zone has a plausible length.
        is_local = not stats.locality.region and len(sub_zone) <= 2 * STRING_CHARS_MAX

        counts = {_SUCCESS: stats.total_successful_requests, UNKNOWN: stats.total_error_requests}
        for status, count in counts.items():
            if not count:
                continue
            if is_local:
                version = version_in(sub_zone)
                tally.add(service, "", version, status, latency_ns=None, count=count)
            tally.calls[service, "answered" if status == _SUCCESS else "failed"] += count
