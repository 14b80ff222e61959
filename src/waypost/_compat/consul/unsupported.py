"""Responses for Consul features that Waypost does not support.

Unsupported requests fail with an explanation and never pretend to succeed. List endpoints return an
empty list, like a Consul cluster that does not use the feature, so clients that poll them routinely
keep working. Blocking queries on these lists wait for their full timeout, so that clients don't
spin.
"""

from typing import Final

from waypost._compat.consul.blocking_queries import CONSTANT
from waypost._compat.consul.call import Call, Handler
from waypost._compat.consul.errors import ConsulError
from waypost._server.api.http_server.responses import BufferedResponse

EMPTY: Final = (
    "catalog/connect/{rest}",
    "catalog/gateway-services/{rest}",
    "connect/intentions",
    "coordinate/datacenters",
    "coordinate/nodes",
    "health/connect/{rest}",
    "health/ingress/{rest}",
    "peerings",
    "query",
)

_REASONS: Final = {
    "config": "Waypost has no service mesh, so it has no config entries.",
    "connect": "Waypost has no service mesh, so it has no intentions or Connect certificates.",
    "discovery-chain": "Waypost has no service mesh.",
    "exported-services": "Waypost has no partitions or cluster peers.",
    "imported-services": "Waypost has no partitions or cluster peers.",
    "internal": "Waypost does not implement Consul's internal endpoints.",
    "namespace": "Waypost does not implement Consul namespaces.",
    "namespaces": "Waypost does not implement Consul namespaces.",
    "operator": "Use 'waypost cluster' to view and change the cluster's members.",
    "partition": "Waypost has no partitions.",
    "partitions": "Waypost has no partitions.",
    "peering": "Waypost does not support cluster peering.",
    "peerings": "Waypost does not support cluster peering.",
    "query": "Waypost has no prepared queries. Use /v1/health/service with a filter.",
    "snapshot": "Use /api/v1/snapshot to take a snapshot.",
    "coordinate": "Waypost does not compute network coordinates.",
    "agent/connect": "Waypost has no service mesh.",
    "agent/host": "See /metrics for the node's resource usage.",
    "agent/metrics": "See /metrics for Waypost's metrics.",
    "agent/monitor": "Waypost writes its log to standard error.",
    "agent/join": "Start the node with --join to add it to a cluster.",
    "agent/reload": "Waypost has no configuration to reload.",
    "catalog/connect": "Waypost has no service mesh.",
    "catalog/gateway-services": "Waypost has no gateways.",
    "health/connect": "Waypost has no service mesh.",
    "health/ingress": "Waypost has no gateways.",
}


def why_absent(path: str) -> ConsulError:
    """Return the error for an unknown or unsupported path, which is relative to ``/v1/``."""
    parts = path.split("/")
    if parts[0] == "acl" or parts[:2] == ["agent", "token"]:
        return ConsulError(401, "ACL support disabled")
    reason = _REASONS.get("/".join(parts[:2])) or _REASONS.get(parts[0])
    if reason is not None:
        return ConsulError(404, f"/v1/{path[:200]} is not supported. {reason}")
    return ConsulError(404, f"Invalid URL path: /v1/{path[:200]}")


async def nothing(call: Call) -> BufferedResponse:
    return call.reply([], await call.read(CONSTANT))


async def config_entries(call: Call) -> BufferedResponse:
    """Respond with an empty list of config entries, or with 404 if an entry is named."""
    kind, slash, name = call.rest.partition("/")
    if slash:
        raise ConsulError(404, f'Config entry not found for "{kind[:80]}" / "{name[:80]}"')
    return await nothing(call)


def refusing(path: str) -> Handler:

    async def refuse(call: Call) -> BufferedResponse:
        raise why_absent(path.replace("{rest}", call.rest))

    return refuse
