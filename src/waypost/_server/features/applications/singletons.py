"""Tell from a singleton worker's lock which of its runs is active. Nothing else records that."""

from typing import NamedTuple

from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native.programs import holder_name, singleton_key
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.declarations import Run
from waypost._server.registry.node import Node
from waypost.model import ServiceName, namespace_of


class Roles(NamedTuple):
    """The parts that a worker's running replicas play."""

    is_singleton: bool = False
    active: Run | None = None
    standbys: tuple[Run, ...] = ()
    is_locked: bool = False  # Whether anybody holds the lock, which need not be a replica.


def roles_of(catalog: Catalog, name: ServiceName, running: list[Run]) -> Roles:
    """Return the roles of a worker's replicas. Those of an ordinary worker have none."""
    worker = catalog.declarations.workers.get(name)
    if worker is None:
        return Roles()

    short = name.rpartition("/")[2]
    key = full_key(singleton_key(short), namespace_of(name))
    pair = catalog.keys.find(key)
    holder = pair.holder if pair else ""
    sessions = catalog.lock_sessions.queue(key)

    active = None
    standbys = list[Run]()
    for run in running:
        # The lock's name for a program may be cut after the run's id.
        prefix = holder_name("", run.id)
        own = [session.id for session in sessions if session.name.startswith(prefix)]
        if holder in own:
            active = run
        elif own or worker.singleton:  # A deploy changes the declaration only at its end.
            standbys.append(run)

    is_singleton = worker.singleton or active is not None or bool(standbys)
    return Roles(is_singleton, active, tuple(standbys), is_locked=bool(holder))


def unconfirmed_runs(node: Node, roles: Roles) -> list[Run]:
    """Return the replicas that may have lost their roles, although the catalog still has them."""
    runs = [run for run in (roles.active, *roles.standbys) if run is not None]
    if not runs or node.is_cut_off:
        return runs

    # Only a run's own node hears from it.
    away = {member.name for member in node.peers.members() if member.role == "away"}

    def is_silent(run: Run) -> bool:
        if (tracked := node.sessions.find(run.session)) is not None:
            return tracked.suspect is not None
        session = node.catalog.sessions.find(run.session)
        return session is None or session.node in away

    return list(filter(is_silent, runs))
