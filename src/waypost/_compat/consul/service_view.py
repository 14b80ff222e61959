"""Render instances in Consul's JSON format, in which each instance is called a service.

Frameworks such as Spring and Kratos look for an instance's version, zone and URLs in its metadata,
tags and tagged addresses. Responses therefore add values that Waypost derives from the instance's
fields, such as the tag ``version=2`` (see ``_compat.facts``).

Nomad and Terraform compare what they have registered with what the agent and catalog endpoints
list, and would try to remove every addition. An instance that was registered through the Consul API
therefore has the additions only in ``/v1/health/service``, which frameworks use for discovery.
"""

from collections.abc import Mapping
from typing import Any, Final

from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.routing.weights import effective_weight, is_lowered
from waypost._compat.consul.names import (
    Extras,
    extras_of,
    service_id_of,
    shown_name,
    without_extras,
)
from waypost._compat.consul.node_view import NodesView, ip_family
from waypost._compat.facts import added_tags, to_consul, whole_weight
from waypost._compat.listings import equivalent_weight_meta
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost.model import Instance, Record, Revision

# The empty proxy settings, which every service in the catalog shows.
_PROXY: Final[dict[str, Any]] = {"Mode": "", "MeshGateway": {}, "Expose": {}}


class ServicesView:
    """Renders the instances of services for a client whose default namespace is ``namespace``."""

    __slots__ = ("_namespace", "_nodes")

    def __init__(self, nodes: NodesView, namespace: str) -> None:
        self._nodes = nodes
        self._namespace = namespace

    def render_for_catalog(
        self, record: Record, weight: float | None = None, *, for_discovery: bool = False
    ) -> dict[str, Any]:
        """Render an instance in the format of the catalog and health endpoints.

        Args:
            weight: The weight to show instead of the registered weights, or None. A lookup passes
                one to make its clients follow a traffic split.
            for_discovery: True for ``/v1/health/service``, where every instance has the additions.
        """
        service = self._render_common(record, for_discovery=for_discovery)
        if weight is not None:
            _override_weights(service, record.instance, int(weight))
        elif for_discovery and is_lowered(record):
            # Frameworks such as Spring and Kratos read the metadata instead of ``Weights``.
            _show_in_meta(service, record.instance, whole_weight(effective_weight(record)))
        return _add_catalog_fields(service, created_at(record), record.revision)

    def render_for_agent(self, record: Record) -> dict[str, Any]:
        service = self._render_common(record, for_discovery=False)
        return {**service, "Datacenter": self._nodes.datacenter}

    def _render_common(self, record: Record, *, for_discovery: bool) -> dict[str, Any]:
        instance = record.instance
        extras = extras_of(instance)  # Consul's fields for which an ``Instance`` has no place
        address = self._address_of(instance, extras)
        port = 0 if extras.no_port else instance.port
        from_consul = is_from_consul(record)
        service: dict[str, Any] = {
            "ID": service_id_of(instance),
            "Service": shown_name(instance, self._namespace),
            "Tags": instance.tags,
            "Meta": without_extras(instance.meta),
            "Port": port,
            "Address": address,
            "Weights": {"Passing": whole_weight(instance.weight), "Warning": extras.warning},
            "EnableTagOverride": extras.enable_tag_override,
        }

        if extras.kind:
            service["Kind"] = extras.kind
        if instance.ports:
            service["Ports"] = _named_ports(instance.ports, port)

        if _needs_locality(instance, extras, from_consul=from_consul):
            service["Locality"] = {"Region": extras.region, "Zone": instance.zone}
        if extras.socket_path:
            service["SocketPath"] = extras.socket_path

        tagged_addresses = {
            name: {"Address": tagged.address, "Port": tagged.port}
            for name, tagged in extras.tagged.items()
        }
        shows_additions = for_discovery or not from_consul
        if shows_additions:
            added_meta, new_tags, added_urls = to_consul(
                instance, tagged_addresses, is_from_same_api=from_consul
            )
            # ``added_meta`` has a marker for any added tags. If it is empty, ``new_tags`` is too.
            if added_meta:
                service["Meta"] = service["Meta"] | added_meta
                service["Tags"] = instance.tags + new_tags
            for name, (url, url_port) in added_urls.items():
                tagged_addresses[name] = {"Address": url, "Port": url_port}

        # As in Consul, an IP address is also the default for the LAN and WAN tagged addresses.
        family = ip_family(address)
        if family:
            default = {"Address": address, "Port": port}
            defaults = {f"lan_{family}": default, f"wan_{family}": default}
            tagged_addresses = defaults | tagged_addresses
        if tagged_addresses:
            service["TaggedAddresses"] = tagged_addresses
        return service

    def _address_of(self, instance: Instance, extras: Extras) -> str:
        """Return an instance's address, or an empty string if it uses its node's address."""
        if extras.address:
            return extras.address
        if instance.node and instance.host == self._nodes.known_address(instance.node):
            return ""
        return instance.host


def render_server_service(address: str) -> dict[str, Any]:
    service: dict[str, Any] = {
        "ID": OWN_SERVICE,
        "Service": OWN_SERVICE,
        "Tags": [],
        "Meta": {},
        "Port": split_host_port(address)[1],
        "Address": "",
        "Weights": {"Passing": 1, "Warning": 1},
        "EnableTagOverride": False,
    }
    return _add_catalog_fields(service, created=1, modified=1)


def flatten(node: dict[str, Any], service: dict[str, Any]) -> dict[str, Any]:
    """Merge a rendered node and service into Consul's flat ``ServiceNode`` object."""
    flat = {
        "ID": node["ID"],
        "Node": node["Node"],
        "Address": node["Address"],
        "Datacenter": node["Datacenter"],
        "TaggedAddresses": node["TaggedAddresses"],
        "NodeMeta": node["Meta"],
        "ServiceKind": service.get("Kind", ""),
        "ServiceID": service["ID"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "ServiceAddress": service["Address"],
        "ServiceWeights": service["Weights"],
        "ServiceMeta": service["Meta"],
        "ServicePort": service.get("Port", 0),
        "ServiceSocketPath": service.get("SocketPath", ""),
        "ServiceEnableTagOverride": service["EnableTagOverride"],
        "ServiceProxy": _PROXY,
        "ServiceConnect": {},
        "ServiceLocality": service.get("Locality"),
        "CreateIndex": service["CreateIndex"],
        "ModifyIndex": service["ModifyIndex"],
    }

    for name in ("Ports", "TaggedAddresses"):
        if name in service:
            flat[f"Service{name}"] = service[name]
    return flat


def is_from_consul(record: Record) -> bool:
    """Return True if an instance looks like a registration through this site's Consul API.

    A record does not say which API created it. However, a Consul registration always has a node
    and never a Waypost session, and ``record.site`` is set only for another site's instances.
    """
    return bool(record.instance.node) and not record.session and not record.site


def listed_tags(record: Record) -> tuple[str, ...]:
    return record.instance.tags + (() if is_from_consul(record) else added_tags(record.instance))


def created_at(record: Record) -> Revision:
    """Return the best available estimate of the revision at which an instance was registered."""
    return min(record.instance.incarnation, record.revision)


def _override_weights(service: dict[str, Any], instance: Instance, shown_weight: int) -> None:
    """Replace both weights of a rendered service with ``shown_weight``, in place.

    Consul has one weight for a passing service and one for a service in the warning state.
    """
    _show_in_meta(service, instance, shown_weight)
    service["Weights"] = {"Passing": shown_weight, "Warning": shown_weight}


def _show_in_meta(service: dict[str, Any], instance: Instance, shown_weight: int) -> None:
    """Put a weight into the metadata of a rendered service, in place.

    The registered weights are saved there too, so that they can be restored if a tool reads this
    entry and registers it again.
    """
    registered = service["Weights"]
    # The rendered weight is rounded, so save the instance's exact weight if it has one.
    passing = instance.weight or registered["Passing"]
    meta = service["Meta"]
    saved_weights = equivalent_weight_meta(meta, shown_weight, passing, registered["Warning"])

    service["Meta"] = meta | saved_weights


def _needs_locality(instance: Instance, extras: Extras, *, from_consul: bool) -> bool:
    # If a Consul client gave the zone in its metadata, do not repeat that zone as a locality.
    zone_in_meta = instance.meta.get("zone") if from_consul else ""
    has_separate_zone = instance.zone not in ("", zone_in_meta)
    return has_separate_zone or bool(extras.region)


def _named_ports(ports: Mapping[str, int], main_port: int) -> list[dict[str, Any]]:
    """Render a service's ``Ports``. The default is the first one that equals the main port."""
    default = next((name for name, port in ports.items() if port == main_port), "")
    return [
        {"Name": name, "Port": port, "Default": name == default} for name, port in ports.items()
    ]


def _add_catalog_fields(service: dict[str, Any], created: int, modified: int) -> dict[str, Any]:
    """Add the fields of the catalog endpoints to a rendered service, in place, and return it."""
    service |= {
        "Proxy": _PROXY,
        "Connect": {},
        "PeerName": "",
        "CreateIndex": created,
        "ModifyIndex": modified,
    }
    if not service["Port"]:
        del service["Port"]
    return service
