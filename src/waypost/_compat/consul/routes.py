"""The routing table of the Consul API. Paths are relative to ``/v1/``.

A trailing ``{rest}`` matches the remainder of the path, including slashes, and is available to the
handler as ``call.rest``.
"""

import posixpath
import re
from typing import Final

from waypost._compat.consul import (
    acl,
    agent_checks,
    agent_reads,
    agent_services,
    catalog,
    events,
    health,
    kv,
    sessions,
    txn,
    unsupported,
)
from waypost._compat.consul.call import Handler
from waypost._server.api.http_server.router import Route

ROUTES: Final[tuple[Route[Handler], ...]] = (
    Route("GET", "agent/self", agent_reads.self_),
    Route("GET", "agent/members", agent_reads.members),
    Route("GET", "agent/version", agent_reads.version),
    Route("GET", "agent/services", agent_reads.services),
    Route("GET", "agent/service/{rest}", agent_reads.service),
    Route("GET", "agent/checks", agent_reads.checks),
    Route("GET", "agent/health/service/id/{rest}", agent_reads.health_by_id),
    Route("GET", "agent/health/service/name/{rest}", agent_reads.health_by_name),
    Route("PUT", "agent/service/register", agent_services.register_service),
    Route("PUT", "agent/service/deregister/{rest}", agent_services.deregister_service),
    Route("PUT", "agent/service/maintenance/{rest}", agent_services.service_maintenance),
    Route("PUT", "agent/maintenance", agent_services.node_maintenance),
    Route("PUT", "agent/leave", agent_services.leave),
    Route("PUT", "agent/force-leave/{rest}", agent_services.force_leave),
    Route("PUT", "agent/check/register", agent_checks.register_check),
    Route("PUT", "agent/check/deregister/{rest}", agent_checks.deregister_check),
    Route("PUT", "agent/check/pass/{rest}", agent_checks.pass_check),
    Route("PUT", "agent/check/warn/{rest}", agent_checks.warn_check),
    Route("PUT", "agent/check/fail/{rest}", agent_checks.fail_check),
    Route("PUT", "agent/check/update/{rest}", agent_checks.update_check),
    Route("GET", "status/leader", agent_reads.leader),
    Route("GET", "status/peers", agent_reads.peers),
    Route("GET", "catalog/datacenters", catalog.datacenters),
    Route("GET", "catalog/services", catalog.services),
    Route("GET", "catalog/service/{rest}", catalog.service),
    Route("GET", "catalog/nodes", catalog.nodes),
    Route("GET", "catalog/node/{rest}", catalog.node),
    Route("GET", "catalog/node-services/{rest}", catalog.node_services),
    Route("PUT", "catalog/register", catalog.register),
    Route("PUT", "catalog/deregister", catalog.deregister),
    Route("GET", "health/service/{rest}", health.service),
    Route("GET", "health/node/{rest}", health.node_checks),
    Route("GET", "health/checks/{rest}", health.service_checks),
    Route("GET", "health/state/{rest}", health.checks_by_status),
    Route("GET", "kv/{rest}", kv.get),
    Route("PUT", "kv/{rest}", kv.put),
    Route("DELETE", "kv/{rest}", kv.delete),
    Route("PUT", "session/create", sessions.create),
    Route("PUT", "session/destroy/{rest}", sessions.destroy),
    Route("PUT", "session/renew/{rest}", sessions.renew),
    Route("GET", "session/info/{rest}", sessions.info),
    Route("GET", "session/node/{rest}", sessions.of_node),
    Route("GET", "session/list", sessions.listing),
    Route("PUT", "txn", txn.transact),
    Route("PUT", "event/fire/{rest}", events.fire),
    Route("GET", "event/list", events.listing),
    Route("POST", "acl/login", acl.log_in),
    Route("POST", "acl/logout", acl.log_out),
    Route("GET", "acl/token/self", acl.own_token),
    Route("GET", "config/{rest}", unsupported.config_entries),
    *(Route[Handler]("GET", path, unsupported.nothing) for path in unsupported.EMPTY),
    *(
        Route(method, path, unsupported.refusing(path))
        for path in ("config/{rest}", *unsupported.EMPTY)
        for method in ("PUT", "POST", "DELETE")
    ),
)

_PLAIN_PATHS: Final = frozenset(f"/v1/{route.path}" for route in ROUTES)
_STARTS: Final = {path.removesuffix("/{rest}") for path in _PLAIN_PATHS if "{rest}" in path}
_ANY_START: Final = "|".join(sorted(_STARTS, key=len, reverse=True)).replace("/", "/+")

# Splits a path into the longest matching route, in which slashes may repeat, and the rest.
_WITH_REST: Final = re.compile(f"({_ANY_START})/(.*)")


def canonical_path(raw_path: str) -> str:
    """Remove the empty, "." and ".." segments from the route in a percent-encoded path.

    The id or key after the route is unchanged, because a request body can create any id or key. As
    in Consul, a key or a name loses its leading slashes, unless they are percent-encoded. The
    id in a path of the agent keeps them::

        /v1//kv//a/./b                    becomes  /v1/kv/a/./b
        /v1/agent//check/pass//a/./b      becomes  /v1/agent/check/pass//a/./b
    """
    if "//" not in raw_path and "/." not in raw_path:
        return raw_path

    clean = _normalized(raw_path)
    match = _WITH_REST.fullmatch(raw_path)
    if match is None or clean in _PLAIN_PATHS:
        return clean

    route, rest = match.groups()
    route = _normalized(route)
    if not route.startswith("/v1/agent/"):
        rest = rest.lstrip("/")
    return f"{route}/{rest}"


def _normalized(path: str) -> str:
    clean = "/" + posixpath.normpath(path).lstrip("/")
    return clean.rstrip("/") + "/" if path.endswith("/") else clean
