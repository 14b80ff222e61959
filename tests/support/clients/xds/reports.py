"""Build the reports of Envoy and gRPC with Envoy's own definitions."""

from typing import Any

from envoy.service.accesslog.v3 import als_pb2
from envoy.service.load_stats.v3 import lrs_pb2

ACCESS_LOGS = "/envoy.service.accesslog.v3.AccessLogService/StreamAccessLogs"
LOAD_REPORTS = "/envoy.service.load_stats.v3.LoadReportingService/StreamLoadStats"
CALL, OPEN_ATTEMPT, ATTEMPT = "DownstreamEnd", "UpstreamPeriodic", "UpstreamEnd"


def entry(
    kind: str,
    code: int = 200,
    flag: str = "",
    *,
    cluster: str = "orders",
    port: int = 81,
    ms: int = 10,
    is_complete: bool = True,
    response: dict[str, Any] | None = None,
    **more: Any,
) -> dict[str, Any]:
    """Return an entry of an access log. The code 0 stands for no response."""
    duration = {"seconds": ms // 1000, "nanos": ms % 1000 * 10**6}
    common = {"access_log_type": kind, "upstream_cluster": cluster, "duration": duration, **more}
    if cluster:
        address = {"address": "127.1.0.1", "port_value": port}
        common["upstream_remote_address"] = {"socket_address": address}
    if flag:
        common["response_flags"] = {flag: True}
    if code:
        common["time_to_first_upstream_rx_byte"] = duration
        response = {"response_code": {"value": code}, **(response or {})}
        if is_complete:
            common["time_to_last_upstream_rx_byte"] = {"seconds": 1000}
    return {"common_properties": common, "response": response}


def access_logs(*entries: dict[str, Any]) -> bytes:
    """Encode a message of the access log service."""
    message = als_pb2.StreamAccessLogsMessage(
        identifier={"node": {"id": "edge"}}, http_logs={"log_entry": entries}
    )
    return bytes(message.SerializeToString())


def locality(version: str, successes: int, errors: int = 0, site: str = "") -> dict[str, Any]:
    """Return the counts of one locality in a load report."""
    return {
        "locality": {"region": site, "sub_zone": f"version-{version}-weight-1"},
        "total_successful_requests": successes,
        "total_error_requests": errors,
    }


def load_report(
    clusters: dict[str, list[dict[str, Any]]],
    *,
    dropped: int = 0,
    user_agent: str = "gRPC Go",
    node_cluster: str = "",
) -> bytes:
    """Encode a load report that covers five seconds."""
    stats = [
        {
            "cluster_name": name,
            "upstream_locality_stats": localities,
            "total_dropped_requests": dropped,
            "load_report_interval": {"seconds": 5},
        }
        for name, localities in clusters.items()
    ]
    node = {"id": "web", "user_agent_name": user_agent, "cluster": node_cluster}
    return bytes(lrs_pb2.LoadStatsRequest(node=node, cluster_stats=stats).SerializeToString())
