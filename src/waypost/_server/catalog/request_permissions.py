"""The authorization rules for the requests of the native protocol.

``may_request`` looks up a request's rule in ``REQUEST_RULES``. A rule receives the identity's
grants, and the name of the service or the machine that the request is about. The commands inside a
write request are authorized separately, by ``permissions``.
"""

from collections.abc import Callable
from typing import Final

from waypost._protocol.access.identities import Grants, Identity, covers, may_register
from waypost._protocol.health_checks import NodeName
from waypost._protocol.native import wire
from waypost._server.catalog.service_access import (
    may_change,
    may_report_calls,
    may_see,
    may_see_checks,
    may_view,
)
from waypost.model import ServiceName


def may_request(identity: Identity, kind: int, service: ServiceName = "") -> bool:
    """Return True if the identity may send this kind of native request for the given service."""
    if identity.grants.admin:
        return True
    rule = REQUEST_RULES.get(kind)
    return rule is not None and rule(identity.grants, service)


def _always(_: Grants, __: ServiceName) -> bool:
    return True


def _is_viewer(grants: Grants, _: ServiceName) -> bool:
    return grants.viewer


def _views_everything(grants: Grants, _: ServiceName) -> bool:
    return may_view(grants, "")


def _may_run_agent(grants: Grants, node: NodeName) -> bool:
    return covers(grants.agent, node)


REQUEST_RULES: Final[dict[int, Callable[[Grants, ServiceName], bool]]] = {
    # These requests are always allowed, because each command in them is authorized separately.
    wire.WRITE: _always,
    wire.ROLLOUT: _always,
    wire.CONFIGURE: _always,
    wire.PROTECTION: _always,
    wire.ATTACH: _always,
    wire.DETACH: _always,
    # These requests need no grant, because they only concern the connection and its open watches.
    wire.HELLO: _always,
    wire.LOGIN: _always,
    wire.STANDING: _always,
    wire.UNWATCH: _always,
    wire.SEEN: _always,
    wire.CHOICE: _always,
    wire.PING: _always,
    wire.PONG: _always,
    wire.STATUS: _always,
    wire.CERTIFICATE: _always,
    wire.SIGN: _always,
    # These requests are always allowed, because the responses include only the services that the
    # identity may see.
    wire.LIST: _always,
    wire.INSPECT: _always,
    wire.RESOLVE: may_see,
    wire.WATCH: may_see,
    wire.READY: may_see,
    wire.TRAFFIC: may_report_calls,
    wire.ATTEMPTS: may_report_calls,
    # ``lookups`` does not cover checks, because their targets and output may hold passwords.
    wire.CHECKS: may_see_checks,
    wire.DRAIN: may_change,
    wire.VERIFY: may_change,
    wire.LOAD: may_change,
    wire.ADMISSION: may_register,
    # These requests name an agent's machine instead of a service.
    wire.AGENT_REPORT: _may_run_agent,
    wire.AGENT_RESULTS: _may_run_agent,
    wire.AGENT_ENTRIES: _may_run_agent,
    wire.AGENT_ACCOUNT: _may_run_agent,
    wire.AGENT_DNS: _may_run_agent,
    wire.AGENT_TUNNEL: _may_run_agent,
    # A viewer with a namespace gets only that part of the audit log.
    wire.AUDIT: _is_viewer,
    wire.ACCESS_LOG: _views_everything,
    # The operations of these requests that change something also check for an admin.
    wire.CLUSTER: _views_everything,
    wire.ACCESS: lambda grants, _: grants.viewer or bool(grants.deploy),
}
"""The authorization rule for each kind of request.

Requests without a rule, such as BACKUP, require an admin.
"""
