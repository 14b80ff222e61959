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
name of the service or the machine that the request is about. It also names the smallest grant that
satisfies it. ``permissions`` authorizes the commands inside a write request.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from waypost._base.protocol.access.identities import (
    Grants,
    Identity,
    covers,
    covers_namespace,
    covers_service,
    may_register,
)
from waypost._base.protocol.native import wire
from waypost._server.catalog.access.advice import ADMIN, VIEWER, VIEWER_OF_ALL, Grant, service_grant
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
    return rule is not None and rule.allows(identity.grants, service)


def grant_for_request(kind: int, service: ServiceName = "") -> Grant:
    """Return the smallest grant that permits a request."""
    rule = REQUEST_RULES.get(kind)
    return ADMIN if rule is None else rule.grant(service)


@dataclass(frozen=True, slots=True)
class RequestRule:
    allows: Callable[[Grants, str], bool]
    grant: Callable[[str], Grant]  # A function that returns the grant to advise for a name.


_ALWAYS: Final = RequestRule(lambda _grants, _name: True, lambda _: ADMIN)
_SEE: Final = RequestRule(may_see, partial(service_grant, "resolve"))
_REPORT: Final = RequestRule(may_report_calls, partial(service_grant, "resolve"))
_REGISTER: Final = RequestRule(may_register, partial(service_grant, "register"))
_CHANGE: Final = RequestRule(
    may_change, lambda name: _REGISTER.grant(name)._replace(or_operate=True)
)
_AGENT: Final = RequestRule(
    lambda grants, node: covers(grants.agent, node), partial(Grant, "agent")
)
_VIEW_ALL: Final = RequestRule(lambda grants, _: may_view(grants, ""), lambda _: VIEWER_OF_ALL)

# The authorization rule for each kind of request. Requests without a rule, such as BACKUP, require
# an admin.
REQUEST_RULES: Final[dict[int, RequestRule]] = {
    # These requests are always allowed, because each command in them is authorized separately.
    wire.WRITE: _ALWAYS,
    wire.ROLLOUT: _ALWAYS,
    wire.CONFIGURE: _ALWAYS,
    wire.PROTECTION: _ALWAYS,
    wire.LOCK: _ALWAYS,
    wire.READ_KEYS: _ALWAYS,
    wire.WRITE_KEYS: _ALWAYS,
    wire.WATCH_KEYS: _ALWAYS,
    wire.ATTACH: _ALWAYS,
    wire.DETACH: _ALWAYS,
    # These requests need no grant, because they only concern the connection and its open watches.
    wire.HELLO: _ALWAYS,
    wire.LOGIN: _ALWAYS,
    wire.STANDING: _ALWAYS,
    wire.UNWATCH: _ALWAYS,
    wire.SEEN: _ALWAYS,
    wire.CHOICE: _ALWAYS,
    wire.PING: _ALWAYS,
    wire.PONG: _ALWAYS,
    wire.STATUS: _ALWAYS,
    wire.CONTACT: _ALWAYS,
    wire.CERTIFICATE: _ALWAYS,
    wire.SIGN: _ALWAYS,
    # These requests are always allowed, because the responses include only the services that the
    # identity may see.
    wire.LIST: _ALWAYS,
    wire.INSPECT: _ALWAYS,
    wire.RESOLVE: _SEE,
    wire.WATCH: _SEE,
    wire.READY: _SEE,
    wire.TRAFFIC: _REPORT,
    wire.ATTEMPTS: _REPORT,
    # ``lookups`` does not cover checks, because their targets and output may hold passwords.
    wire.CHECKS: RequestRule(may_see_checks, _CHANGE.grant),
    wire.DRAIN: _CHANGE,
    wire.VERIFY: _CHANGE,
    wire.LOAD: _CHANGE,
    wire.ADMISSION: _REGISTER,
    # These requests name an agent's machine instead of a service.
    wire.AGENT_REPORT: _AGENT,
    wire.AGENT_RESULTS: _AGENT,
    wire.AGENT_ENTRIES: _AGENT,
    wire.AGENT_ACCOUNT: _AGENT,
    wire.AGENT_DNS: _AGENT,
    wire.AGENT_TUNNEL: _AGENT,
    # A viewer with a namespace gets only that part of the audit log.
    wire.AUDIT: RequestRule(lambda grants, _: grants.viewer, lambda _: VIEWER),
    wire.ACCESS_LOG: _VIEW_ALL,
    # The operations of these requests that change something also check for an admin.
    wire.CLUSTER: _VIEW_ALL,
    wire.ACCESS: RequestRule(
        lambda grants, _: grants.viewer or bool(grants.deploy), lambda _: VIEWER
    ),
}
