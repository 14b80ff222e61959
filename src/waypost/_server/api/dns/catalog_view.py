"""The catalog lookups that the DNS zone needs, by service name, node name and address.

Finding the services at an address needs an index, which the first such lookup starts to build. In
a large catalog, these lookups find nothing until it is built. Above ``INDEXED_MAX`` instances, they
are disabled.

A DNS name of a node can refer to a member of the cluster or to a machine in the catalog. The
built-in service ``consul`` (``OWN_SERVICE``) lists the members, and is not in the catalog.
"""

import bisect
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.dns.names import read_host
from waypost._server.catalog.rows import Row, pack
from waypost._server.registry.namespaces import DnsScope
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.own_service import OWN_META, OWN_SERVICE, own_records
from waypost._server.registry.views.filtered_catalog import FilteredCatalog
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost.model import AT_SITE, Record, is_resolvable

# The most names that one query examines. It needs several only if some are hidden.
BELOW_MAX: Final = 256

_ALWAYS_CURRENT_MAX: Final = 256  # Up to this many names, the index follows every change at once.

# How long an index above `_ALWAYS_CURRENT_MAX` may lag, per name. This keeps rebuilding to a small
# part of the time.
_STALE_PER_NAME_S: Final = 20e-6

# The most instances for which the reverse lookup index is built. This bounds the memory of an index
# that few queries use.
INDEXED_MAX: Final = 50_000


class DottedNames:
    """An index of the names that contain a dot, by their last labels. It is built on demand.

    It finds the names below a DNS name, such as the service "eu.orders" below "orders". A name
    above an existing one must not get NXDOMAIN, because resolvers take that to mean that nothing
    exists below it either (RFC 8020).
    """

    def __init__(self, names: Callable[[], Iterable[str]], revision: Callable[[], int]) -> None:
        """Set up the index.

        ``names`` returns all names. They can only change together with ``revision``.
        """
        self._names = names
        self._revision = revision
        self._built_at_revision: int | None = None
        self._good_until_s = 0.0

        # True if a lookup has used the index although the revision had changed.
        self._has_lagged = False

        # True if the names have turned out to differ after a lookup used an outdated index.
        self._is_changed = False

        self._dotted: list[str] = []
        self._keys: list[str] = []

    def below(self, name: str) -> Iterator[str]:
        """Yield the names of the same namespace that have further labels in front of ``name``."""
        if self._built_at_revision != self._revision():
            if time.monotonic() < self._good_until_s:
                self._has_lagged = True
            else:
                self._build()

        start = f"{_reversed(name)}."
        first = bisect.bisect_left(self._keys, start)
        for key in self._keys[first : first + BELOW_MAX]:
            if not key.startswith(start):
                return
            yield _reversed(key).removeprefix("/")

    def catch_up(self) -> bool:
        """Return True if earlier results may have been outdated, and later ones will differ."""
        if self._has_lagged and time.monotonic() >= self._good_until_s:
            self._build()
            self._has_lagged = False
        is_changed = self._is_changed
        self._is_changed = False
        return is_changed

    def _build(self) -> None:
        names = list(self._names())
        self._built_at_revision = self._revision()
        if len(names) > _ALWAYS_CURRENT_MAX:
            self._good_until_s = time.monotonic() + len(names) * _STALE_PER_NAME_S

        dotted = [name for name in names if "." in name]
        if dotted != self._dotted:
            self._dotted = dotted
            self._keys = sorted(map(_reversed, dotted))
            self._is_changed |= self._has_lagged


def _reversed(name: str) -> str:
    """Reverse the part after the namespace, so that names with the same end sort together."""
    namespace, _, rest = name.rpartition("/")
    return f"{namespace}/{rest[::-1]}"


class CatalogView:
    """The ``ZoneData`` for all DNS clients. Check a service with ``hides`` before reading it."""

    def __init__(self, reads: ReadView, address: str = "") -> None:
        """Create a view. ``address`` is this node's native API address."""
        self._address = address

        # The view of this site, for lookups of nodes and addresses, which are always local.
        self._reads = reads

        # The view for lookups by service name, which also includes remote sites.
        self._all_sites = reads.across_sites()

        self._by_address = InstanceIndex(reads, _address_of)
        self._dotted_services = DottedNames(
            lambda: self._all_sites.catalog.service_names(),  # noqa: PLW0108
            lambda: self.revision,
        )
        self._dotted_nodes = DottedNames(self._node_names, lambda: self.revision)
        # A synthetic revision for the built-in `consul` service, which is not in the catalog. It is
        # decremented on every membership change, so it never equals a real one.
        self._own_revision = 0
        self._own_members: dict[str, str] = {}  # The cluster members at `_own_revision`.

        self._nodes_by_address: dict[bytes, list[str]] = {}

        # The revision of the nodes, and the members, from which the reverse lookup index was built.
        self._indexed_state: object = None

    @property
    def revision(self) -> int:
        return self._all_sites.catalog.revision

    @property
    def age_ms(self) -> int:
        return self._reads.age_ms

    @property
    def advertised_host(self) -> str:
        """The host that this node advertises, or "" if it is unknown."""
        host, _ = split_host_port(self._members().get(self._reads.name, ""))
        return host

    def service(self, name: str) -> Mapping[str, Record] | None:
        if name == OWN_SERVICE:  # Every client may see this name, so no provider may replace it.
            return own_records(self._members())
        return self._all_sites.catalog.service(name)

    def rows(self, name: str) -> list[Row]:
        if name == OWN_SERVICE:
            return list(map(pack, own_records(self._members()).values()))
        return self._all_sites.catalog.rows(name)

    def routing(self, name: str) -> RoutingRule | None:
        return None if name == OWN_SERVICE else self._all_sites.catalog.routing(name)

    def hides(self, name: str, scope: DnsScope | None) -> bool:
        return name != OWN_SERVICE and not _visible_catalog(self._all_sites, scope).shows(name)

    def has_service_below(self, name: str, scope: DnsScope | None) -> bool:
        service, at, site = name.partition(AT_SITE)
        return any(
            not self.hides(below + at + site, scope) and self.service(below + at + site)
            for below in self._dotted_services.below(service)
        )

    def has_node_below(self, name: str, scope: DnsScope | None) -> bool:
        if any(member.lower().endswith(f".{name}") for member in self._members()):
            return True
        return any(self._registered_name(below, scope) for below in self._dotted_nodes.below(name))

    def _node_names(self) -> list[str]:
        return [name.lower() for name in self._reads.catalog.nodes.names()]

    def catch_up(self) -> bool:
        """Return True if an earlier result of the two ``has_*_below`` methods may be wrong."""
        return self._dotted_services.catch_up() | self._dotted_nodes.catch_up()

    def awaits_site(self, name: str) -> bool:
        return name != OWN_SERVICE and bool(self._all_sites.missing_sites(name))

    def awaits_providers(self, names: Collection[str]) -> bool:
        all_sites = self._all_sites
        if not all_sites.restore.is_recent or OWN_SERVICE in names:
            return False
        return bool(names) and all(map(all_sites.awaits_providers, names))

    def service_revision(self, name: str) -> int | None:
        """Return a service's revision.

        For the built-in service, first update ``_own_revision`` if the members have changed.
        """
        if name == OWN_SERVICE:
            members = self._members()
            if members != self._own_members:
                self._own_revision -= 1
                self._own_members = members
            return self._own_revision
        return self._all_sites.catalog.service_revision(name)

    def hosts_of_node(self, name: str, scope: DnsScope | None) -> list[str]:
        """Return the addresses of a machine or cluster member, given its lowercase name.

        If the node was registered with an address, return that address. The addresses of the node's
        instances are only used as a fallback, because an instance may run in a container with a
        different address. Any service may claim to run on the node, so the fallback uses only the
        service that registered there first.
        """
        registered_name = self._registered_name(name, scope)
        if registered_name:
            entry = self._reads.catalog.nodes.entries.get(registered_name)
            if entry is not None and entry.address:
                return [entry.address]

        member_hosts = [
            split_host_port(address)[0]
            for member, address in self._members().items()
            if member.lower() == name
        ]
        return member_hosts or self._instance_hosts(registered_name, scope)

    def _instance_hosts(self, node: str, scope: DnsScope | None) -> list[str]:
        """Return the hosts of the instances of the service that came first on a node."""
        nodes = _visible_catalog(self._reads, scope).nodes
        ranks = {
            (service, instance_id): nodes.rank(node, service)
            for service, instance_id in nodes.each_on(node)
        }
        best_rank = min(ranks.values(), default=0)

        first_keys = [key for key, rank in ranks.items() if rank == best_rank]
        return sorted({self._reads.record(*key).instance.host for key in first_keys})

    def meta_of_node(self, name: str, scope: DnsScope | None) -> Mapping[str, str]:
        entry = self._reads.catalog.nodes.entries.get(self._registered_name(name, scope))
        if entry is not None and entry.meta:
            return entry.meta

        is_member = any(name == member.lower() for member in self._members())
        return OWN_META if is_member else {}

    def nodes_at(self, address: bytes, scope: DnsScope | None) -> list[str]:
        catalog = self._reads.catalog
        members = self._members()
        state = catalog.nodes.revision, members
        if self._indexed_state != state:
            self._nodes_by_address = self._index_nodes(members)
            self._indexed_state = state

        shown = _visible_catalog(self._reads, scope).nodes.entries
        names = self._nodes_by_address.get(address, [])
        return [name for name in names if name in members or name in shown]

    def _index_nodes(self, members: dict[str, str]) -> dict[bytes, list[str]]:
        """Return the sorted names of the machines and members at each packed IP address."""
        hosts = _hosts_of(members)
        for name, entry in self._reads.catalog.nodes.entries.items():
            if entry.address:
                hosts[name] = entry.address

        names_by_address: dict[bytes, list[str]] = {}
        for name, host in sorted(hosts.items()):
            address = read_host(host)
            if isinstance(address, bytes):
                names_by_address.setdefault(address, []).append(name)
        return names_by_address

    def services_at(self, address: bytes) -> list[str]:
        if self._reads.catalog.services.instance_count > INDEXED_MAX:
            self.close()  # Free the index.
            return []
        # ``find_at_once`` does not wait for the index, so it may miss instances at first.
        usable = filter(is_resolvable, self._by_address.find_at_once(address))
        return list(dict.fromkeys(record.instance.service for record in usable))

    def close(self) -> None:
        self._by_address.close()

    def _members(self) -> dict[str, str]:
        """Return the native API addresses of the cluster members, keyed by node name."""
        servers = self._reads.servers()
        if not servers and self._address:
            return {self._reads.name: self._address}
        return dict(servers)

    def _registered_name(self, name: str, scope: DnsScope | None) -> str:
        """Return the node's name in its registered letter case, or "" if it is unknown."""
        return next(iter(_visible_catalog(self._reads, scope).nodes.spellings(name)), "")


def _hosts_of(members: dict[str, str]) -> dict[str, str]:
    """Return the members' addresses without their ports."""
    return {name: split_host_port(address)[0] for name, address in members.items()}


def _visible_catalog(reads: ReadView, scope: DnsScope | None) -> CatalogReader:
    """Return the part of the catalog that the clients of a scope may see."""
    return reads.catalog if scope is None else FilteredCatalog(reads, scope.identity)


def _address_of(record: Record) -> list[bytes]:
    """Return an instance's index keys: its packed IP address, or none if its host is a name."""
    host = read_host(record.instance.host)
    return [host] if isinstance(host, bytes) else []
