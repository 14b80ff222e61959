"""Decide what grants allow with a service, and authorize the requests of the native protocol.

The grants ``lookups``, ``register`` and ``operate`` are lists of service name patterns, and
``viewer`` is a flag. It covers the identity's namespace, or everything if the identity has none.
Any one of the listed grants is enough:

==================================== ====================================================
To                                   an identity needs
==================================== ====================================================
see a service's instances            ``lookups``, ``register``, ``operate`` or ``viewer``
report calls to it                   ``lookups``, ``register`` or ``operate``
see its health checks                ``register``, ``operate`` or ``viewer``
change or remove its instances       ``register`` or ``operate``
inspect its callers and its changes  ``operate`` or ``viewer``
operate it, such as its routing      ``operate``
==================================== ====================================================

An empty service name stands for all services. An admin may do everything, but the functions that
take ``Grants`` instead of an ``Identity`` leave that test to their callers.

``may_request`` looks up a request's rule in ``REQUEST_RULES``. A rule receives the grants, and the
name of the service or the machine that the request is about. ``permissions`` authorizes the
commands inside a write request.
"""

from collections.abc import Callable
from typing import Final

from waypost._base.protocol.access.identities import (
    Grants,
    Identity,
    covers,
    covers_namespace,
    covers_service,
    may_register,
)
from waypost._base.protocol.health_checks import NodeName
from waypost._base.protocol.native import wire
from waypost.model import ServiceName, namespace_of


def may_view(grants: Grants, service: ServiceName) -> bool:
    return grants.viewer and (not grants.namespace or grants.namespace == namespace_of(service))


def viewed_namespace(grants: Grants) -> str:
    """Return the namespace to which the grant ``viewer`` is limited, or "" if it is not."""
    return grants.namespace if grants.viewer and not grants.admin else ""


def may_see(grants: Grants, service: ServiceName) -> bool:
    return (
        covers_service(grants.lookups, service)
        or may_view(grants, service)
        or may_change(grants, service)
    )


def may_report_calls(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grants allow reporting calls, which can roll a release back."""
    return covers_service(grants.lookups, service) or may_change(grants, service)


def may_see_checks(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grants allow reading health checks, which may contain passwords."""
    return may_view(grants, service) or may_change(grants, service)


def may_change(grants: Grants, service: ServiceName) -> bool:
    return may_register(grants, service) or covers_service(grants.operate, service)


def may_inspect(identity: Identity, service: ServiceName) -> bool:
    return may_view(identity.grants, service) or may_operate(identity, service)


def may_operate(identity: Identity, service: ServiceName) -> bool:
    return identity.grants.admin or covers_service(identity.grants.operate, service)


def may_see_namespace(grants: Grants, namespace: str) -> bool:
    """Return True if the grants allow reading every service of a namespace."""
    if grants.viewer and grants.namespace in ("", namespace):
        return True
    return covers_namespace(grants.lookups + grants.register + grants.operate, namespace)


def sees_one_namespace(grants: Grants) -> bool:
    """Return True if the grants show every service of their own namespace, and no other."""
    patterns = grants.lookups + grants.register + grants.operate
    return (
        not (grants.admin or may_view(grants, ""))
        and may_see_namespace(grants, grants.namespace)
        and all(namespace_of(pattern) == grants.namespace for pattern in patterns)
    )


def may_request(identity: Identity, kind: int, service: ServiceName = "") -> bool:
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


# The authorization rule for each kind of request. Requests without a rule, such as BACKUP, require
# an admin.
REQUEST_RULES: Final[dict[int, Callable[[Grants, ServiceName], bool]]] = {
    # These requests are always allowed, because each command in them is authorized separately.
    wire.WRITE: _always,
    wire.ROLLOUT: _always,
    wire.CONFIGURE: _always,
    wire.PROTECTION: _always,
    wire.LOCK: _always,
    wire.READ_KEYS: _always,
    wire.WRITE_KEYS: _always,
    wire.WATCH_KEYS: _always,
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
