"""The routes of the Nacos HTTP API that tools use to browse services and namespaces.

Unlike the lists for consumers, these responses include disabled instances. The settings of services
and clusters cannot be changed, so they always have Nacos's defaults.

Each version of the API uses different field names for the same data. The responses were compared
with those of Nacos 2.5.1 and 3.0.3.
"""

from collections import Counter
from typing import Final

import msgspec

from waypost._compat.nacos.catalog_view import CatalogView, page_fields, page_of
from waypost._compat.nacos.config_routes import ConfigRoutes
from waypost._compat.nacos.instances import DEFAULT_CLUSTER, ListedHost, host_of
from waypost._compat.nacos.names import PUBLIC, NacosName
from waypost._compat.nacos.namespaces import namespace_for
from waypost._compat.nacos.parameters import NacosParameters
from waypost._compat.nacos.payloads import NotServed
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import UnknownService

_Fields = dict[str, object]
_SERVICE_SETTINGS: Final[_Fields] = {
    "protectThreshold": 0.0,
    "metadata": {},
    "selector": {"type": "none", "contextType": "NONE"},
}
_CLUSTER_SETTINGS: Final[_Fields] = {
    "healthChecker": {"type": "TCP"},
    "healthyCheckPort": 80,
    "useInstancePortForCheck": True,
    "metadata": {},
}

# The types of a namespace in Nacos.
_GLOBAL_NAMESPACE: Final = 0
_CUSTOM_NAMESPACE: Final = 2


class AdminRoutes:
    """Describes the services and namespaces that the current principal may see."""

    def __init__(self, view: CatalogView, configs: ConfigRoutes) -> None:
        self._view = view
        self._configs = configs

    # Instances

    async def hosts(self, params: NacosParameters) -> list[ListedHost]:
        """Return a service's instances, which Nacos calls hosts, that pass the filters."""

        def is_selected(host: ListedHost) -> bool:
            if params.healthy_only and not host.healthy:
                return False
            is_in_cluster = params.cluster_name in ("", host.cluster_name)
            return is_in_cluster and params.enabled_only in (None, host.enabled)

        return [host for host in await self._hosts_of(params.name()) if is_selected(host)]

    async def hosts_v1(self, params: NacosParameters) -> object:
        hosts = await self.hosts(params)
        return {"count": len(hosts), "list": page_of(hosts, params.page_no, params.page_size)}

    async def hosts_v2(self, params: NacosParameters) -> object:
        hosts = await self.hosts(params)
        return {"count": len(hosts), "instances": page_of(hosts, params.page_no, params.page_size)}

    async def _hosts_of(self, name: NacosName) -> list[ListedHost]:
        records = await self._view.host_list(name, PRINCIPAL.get()).records()
        return [host_of(name, record) async for record in cooperatively(records)]

    # One service

    async def service(self, params: NacosParameters) -> _Fields:
        """Describe a service in the format of versions 2 and 3."""
        name = params.name()
        return await _details(name, await self._existing(name), with_instances=False)

    async def service_v1(self, params: NacosParameters) -> _Fields:
        name = params.name()
        clusters = _by_cluster(await self._existing(name))
        return _SERVICE_SETTINGS | {
            "namespaceId": name.namespace,
            "groupName": name.group,
            "name": name.name,
            "clusters": [_CLUSTER_SETTINGS | {"name": cluster} for cluster in clusters],
        }

    async def catalog_service(self, params: NacosParameters) -> object:
        service = await self.service_v1(params)
        clusters = service.pop("clusters")
        return {"service": service, "clusters": clusters}

    async def _existing(self, name: NacosName) -> list[ListedHost]:
        if hosts := await self._hosts_of(name):
            return hosts
        raise UnknownService(
            f"The service {name.grouped!r} has no instances. Check the group and the namespace."
        )

    # Lists of services

    async def services_v1(self, params: NacosParameters) -> object:
        count, items = await self._service_page(params)
        return items if params.with_instances else {"count": count, "serviceList": items}

    async def services_v3(self, params: NacosParameters) -> object:
        count, items = await self._service_page(params)
        return page_fields(count, params.page_no, params.page_size) | {"pageItems": items}

    async def _service_page(self, params: NacosParameters) -> tuple[int, list[_Fields]]:
        """Return the number of matching services in all groups, and one page of them."""
        principal = PRINCIPAL.get()
        names: list[NacosName] = []
        async for name in cooperatively(await self._view.all_names(principal)):
            if name.namespace != namespace_for(params.namespace_id, principal):
                continue
            if params.group_name_param in name.group and params.service_name_param in name.name:
                names.append(name)
        names.sort(key=lambda name: name.grouped)

        items: list[_Fields] = []
        async for name in cooperatively(page_of(names, params.page_no, params.page_size)):
            hosts = await self._hosts_of(name)
            if params.with_instances:
                items.append(await _details(name, hosts, with_instances=True))
            else:
                items.append(_summary(name, hosts))
        return len(names), items

    # Namespaces

    async def namespaces(self, params: NacosParameters, public_id: str = "") -> object:
        """List the namespaces in which the principal can see a service or a configuration.

        ``public_id`` is the id to show for the default namespace, which depends on the API version.
        """
        if params.show or params.check_namespace_id_exist:
            raise NotServed(
                "Waypost does not support queries for a single namespace. Use a namespace without "
                "creating it."
            )

        counts = Counter(config.tenant or PUBLIC for config, _ in await self._configs.stored())
        names = {name.namespace for name in await self._view.all_names(PRINCIPAL.get())}
        custom_names = names.union(counts) - {PUBLIC}

        return [
            {
                "namespace": public_id if name == PUBLIC else name,
                "namespaceShowName": name,
                "namespaceDesc": "",
                "configCount": counts[name],
                "type": _GLOBAL_NAMESPACE if name == PUBLIC else _CUSTOM_NAMESPACE,
            }
            for name in (PUBLIC, *sorted(custom_names))
        ]

    async def namespaces_v1(self, params: NacosParameters) -> object:
        return {"code": 200, "message": None, "data": await self.namespaces(params)}

    async def namespaces_v3(self, params: NacosParameters) -> object:
        return await self.namespaces(params, PUBLIC)


def _by_cluster(hosts: list[ListedHost]) -> dict[str, list[ListedHost]]:
    clusters: dict[str, list[ListedHost]] = {}
    for host in hosts:
        clusters.setdefault(host.cluster_name or DEFAULT_CLUSTER, []).append(host)
    return clusters


def _summary(name: NacosName, hosts: list[ListedHost]) -> _Fields:
    healthy = sum(host.healthy for host in hosts)
    return {
        "name": name.name,
        "groupName": name.group,
        "clusterCount": len(_by_cluster(hosts)),
        "ipCount": len(hosts),
        "healthyInstanceCount": healthy,
        # Whether the share of healthy instances has fallen to the protection threshold of 0.
        "triggerFlag": "false" if healthy else "true",
    }


async def _details(name: NacosName, hosts: list[ListedHost], *, with_instances: bool) -> _Fields:
    clusters: _Fields = {}
    async for cluster, members in cooperatively(_by_cluster(hosts).items()):
        listed = None
        if with_instances:
            # Version 1 has ``valid`` in place of ``healthy``.
            listed = [
                msgspec.to_builtins(host) | {"valid": host.healthy}
                async for host in cooperatively(members)
            ]
        clusters[cluster] = _CLUSTER_SETTINGS | {"clusterName": cluster, "hosts": listed}

    return _SERVICE_SETTINGS | {
        "namespace": name.namespace,
        "namespaceId": name.namespace,
        "groupName": name.group,
        "serviceName": name.name,
        "ephemeral": all(host.ephemeral for host in hosts),
        "clusterMap": clusters,
    }
