"""Build the status report of a node."""

from collections.abc import Collection

from msgspec.structs import replace

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
    ANY_NAMESPACE,
    IMPLIED,
    Grants,
    Identity,
    grants_text,
)
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native.wire import RESOLVE, NodeStatus, SiteStatus
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.versions import Build
from waypost._server.catalog.access.grants import may_inspect, may_request, may_see
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.visible_identities import HIDDEN, VisibleIdentities
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import Shows
from waypost.model import ServiceName
lazy from waypost._server.registry.sites.all_sites import Sites
lazy from waypost._server.registry.sites.site import Site


def visible_problems(
    node: Node, identity: Identity, is_chosen: Shows = lambda _: True
) -> list[NodeProblem]:
    """Return those of a node's problems that an identity may see.

    Those of a service are included if ``is_chosen`` accepts it, and the identity may resolve it.
    Private ones, which name other clients, are included only if it may inspect all services.
    """
    return node.problems.current(
        with_private=may_inspect(identity, ""),
        shows=lambda name: is_chosen(name) and may_request(identity, RESOLVE, name),
    )


def status_of(
    node: Node,
    sites: Sites | None,
    builds: dict[str, Build],
    *,
    grants: Grants,
    problems: list[NodeProblem],
    identities: VisibleIdentities,
    http_port: int,
    https_port: int,
    totals: tuple[int, int] | None,
) -> NodeStatus:
    """Return the status of a node.

    If ``grants`` are limited to a namespace, only the services and instances that they show are
    counted. A caller that knows these two numbers passes them as ``totals``.
    """
    engine = node.engine.status
    unready_reason = node.unready_reason
    services, instances = totals or _totals(node.catalog, grants)

    return NodeStatus(
        node=node.name,
        version=exact_version(),
        cluster=node.cluster,
        engine=engine.engine,
        role=engine.role,
        leader="" if node.is_cut_off else engine.leader,
        epoch=engine.epoch,
        revision=node.catalog.revision,
        durable=engine.durable,
        writable=not unready_reason,
        uptime_s=round((node.clock() - node.startup.started_ns) / 1e9, 3),
        services=services,
        instances=instances,
        sessions=len(node.sessions),
        connections=node.clients.connections,
        watchers=len(node.observers.watches),
        members=list(engine.members),
        data_dir=node.settings.data_dir,
        released=engine.released,
        age_ms=node.age_ms,
        unready_reason=unready_reason,
        problems=problems,
        mode=node.catalog.mode,
        wall_ms=node.wall_ms(),
        https_port=https_port,
        http_port=http_port,
        has_users_certificate=node.settings.has_users_certificate,
        without_token=_anonymous_grants(node.catalog, identities),
        cluster_version=node.catalog.version,
        builds=builds,
        site=sites.own_name if sites else "",
        sites=[_site_status(site, grants) for site in sites.others.values()] if sites else [],
    )


def _site_status(site: Site, grants: Grants) -> SiteStatus:
    services, instances = _totals(site.catalog, grants)
    return replace(site.status(), services=services, instances=instances)


def knows_all_totals(grants: Grants) -> bool:
    """Return True if the status counts all services for these grants, even the hidden ones."""
    return grants.admin or not grants.namespace or may_see(grants, "")


def _totals(catalog: Catalog, grants: Grants) -> tuple[int, int]:
    """Return the numbers of services and instances that a client with these grants may know."""
    table = catalog.services
    if knows_all_totals(grants):
        return len(table), table.instance_count

    names = _visible_names(table.by_name, grants)
    return len(names), sum(len(table.by_name[name]) for name in names)


def _visible_names(names: Collection[ServiceName], grants: Grants) -> set[ServiceName]:
    """Apply ``may_see`` for grants with a namespace, without calling it for every service.

    Clients poll the status, and it is built without a pause.
    """
    patterns = {
        pattern.removeprefix("/") for pattern in grants.lookups + grants.register + grants.operate
    }
    if grants.viewer:
        patterns.add(f"{grants.namespace}/*")

    visible = {pattern for pattern in patterns if pattern in names}
    for pattern in patterns:
        if pattern.startswith(ANY_NAMESPACE):
            part = pattern.removeprefix(ANY_NAMESPACE).removesuffix("*")
            visible.update(name for name in names if part in name and may_see(grants, name))
        elif pattern.endswith("*"):
            prefix = pattern.removesuffix("*")
            found = [name for name in names if name.startswith(prefix)]
            # A pattern without a namespace only matches the names without one.
            visible.update(found if "/" in prefix else (name for name in found if "/" not in name))
    return visible


def _anonymous_grants(catalog: Catalog, visible: VisibleIdentities) -> list[str]:
    table = catalog.identities
    if not table.is_enforced:
        return []

    texts: list[str] = []
    for name in WITHOUT_TOKEN:
        identity = table.by_name.get(name) or IMPLIED.get(name)
        if identity is None:
            continue
        shown = _without_hidden(visible.grants_of(identity.grants))
        # "May do nothing" would be wrong if all of its grants are hidden.
        if shown == identity.grants or shown != Grants(namespace=shown.namespace):
            texts.append(f"{identity.name} may {grants_text(shown)}")
    return texts


def _without_hidden(grants: Grants) -> Grants:
    if grants.namespace == HIDDEN:
        grants = replace(grants, namespace="", viewer=False)
    lists = "register", "resolve", "operate", "calls", "keys", "keys_read", "deploy"
    shown = {key: tuple(name for name in getattr(grants, key) if name != HIDDEN) for key in lists}
    return replace(grants, **shown)
