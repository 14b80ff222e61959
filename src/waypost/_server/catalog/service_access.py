"""Decide what an identity's grants allow it to do with a service.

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
"""

from waypost._protocol.access.identities import (
    Grants,
    Identity,
    covers_namespace,
    covers_service,
    may_register,
)
from waypost.model import ServiceName, namespace_of


def may_view(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grant ``viewer`` covers a service."""
    return grants.viewer and (not grants.namespace or grants.namespace == namespace_of(service))


def viewed_namespace(grants: Grants) -> str:
    """Return the namespace to which the grant ``viewer`` is limited, or "" if it is not."""
    return grants.namespace if grants.viewer and not grants.admin else ""


def may_see(grants: Grants, service: ServiceName) -> bool:
    """Return True if the grants allow reading a service's instances."""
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
    """Return True if the grants allow changing or removing a service's instances."""
    return may_register(grants, service) or covers_service(grants.operate, service)


def may_inspect(identity: Identity, service: ServiceName) -> bool:
    """Return True if the identity may see who calls a service and who has changed it."""
    return may_view(identity.grants, service) or may_operate(identity, service)


def may_operate(identity: Identity, service: ServiceName) -> bool:
    """Return True if the identity may operate a service, or all services if the name is empty."""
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
