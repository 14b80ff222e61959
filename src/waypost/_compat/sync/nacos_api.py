"""Send the requests that a sync needs to a Nacos server, in either version of its HTTP API.

Nacos 3.2 removed the v1 API, so the v3 admin API is used if v1 is missing. The two differ in their
paths and in some fields, and v3 wraps every response in an object with a ``data`` field.

Source: https://nacos.io/en/docs/v1/open-api/
"""

import itertools
from collections.abc import Awaitable, Callable
from typing import Final

import httpx2
import msgspec

from waypost._compat.nacos.instances import Host
from waypost._compat.nacos.names import PUBLIC, NacosName
from waypost.errors import Rejected

# The number of service names per list request. Large pages reduce the requests per poll.
NAMES_PER_PAGE: Final = 500

# The HTTP statuses with which Nacos responds to a path that it does not serve.
NO_SUCH_API: Final = (404, 410, 501)

_V1: Final = "/v1/ns"
_V3: Final = "/v3/admin/ns"


class _NamesV1(msgspec.Struct, frozen=True):
    doms: list[str]


class _HostsV1(msgspec.Struct, frozen=True):
    hosts: list[Host]


class _Named(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    group_name: str


class _Page(msgspec.Struct, frozen=True, rename="camel"):
    page_items: list[_Named]


class _Service(msgspec.Struct, frozen=True, rename="camel"):
    cluster_map: dict[str, object] | None = None


class Registration(msgspec.Struct, frozen=True):
    metadata: dict[str, str | None] | None = None


class _Config(msgspec.Struct, frozen=True, rename="camel"):
    data_id: str = ""
    content: str | None = None


class _Configs(msgspec.Struct, frozen=True, rename="camel"):
    page_items: list[_Config]
    pages_available: int = 1


class _ResponseV3[T](msgspec.Struct, frozen=True):
    data: T


class NacosApi:
    """The services, instances and Dubbo mappings in one namespace of a Nacos server."""

    def __init__(self, request: Callable[..., Awaitable[httpx2.Response]], namespace: str) -> None:
        # `HttpBackend.request`, which raises for an error status that `accept` omits.
        self._request = request
        self._namespace = namespace
        self._base_path = _V1  # The base path of the API version in use, `_V1` or `_V3`.

    async def detect_version(self) -> None:
        """Use the v1 API if the server has it, and otherwise the v3 API."""
        query = {"namespaceId": self._namespace, "pageNo": 1, "pageSize": 1}
        response = await self._request(
            "GET", f"{_V1}/service/list", params=query, accept=NO_SUCH_API
        )
        self._base_path = _V1 if response.is_success else _V3

    async def service_names(self, group: str) -> set[str]:
        seen: set[_Named] = set()
        query = {"namespaceId": self._namespace, "groupName": group, "pageSize": NAMES_PER_PAGE}
        for page_number in itertools.count(1):
            path = f"{self._base_path}/service/list"
            response = await self._request("GET", path, params=query | {"pageNo": page_number})
            body = response.content
            if self._base_path == _V1:
                names = msgspec.json.decode(body, type=_NamesV1).doms
                page = [_Named(name, group) for name in names]
            else:
                page = msgspec.json.decode(body, type=_ResponseV3[_Page]).data.page_items

            # Also stop at a page without new names, in case the server repeats its last page.
            is_last = len(page) < NAMES_PER_PAGE or seen.issuperset(page)
            seen.update(page)
            if is_last:
                break
        return {named.name for named in seen if named.group_name == group}

    async def hosts(self, name: NacosName) -> list[Host]:
        """Fetch the instances of a service. Nacos omits the disabled ones."""
        query = _service_params(name)
        if self._base_path == _V1:
            response = await self._request("GET", f"{_V1}/instance/list", params=query)
            return msgspec.json.decode(response.content, type=_HostsV1).hosts

        # Without a list of clusters, Nacos 3.0 to 3.2 returns only the default cluster
        # (alibaba/nacos#14778). The statuses 400 and 404 mean that the service does not exist.
        response = await self._request("GET", f"{_V3}/service", params=query, accept=(400, 404))
        clusters = None
        if response.is_success:
            clusters = _decode(response.content, _Service, _V3).cluster_map

        query["clusterName"] = ",".join(clusters or ())
        response = await self._request("GET", "/v3/client/ns/instance/list", params=query)
        return _decode(response.content, list[Host], _V3)

    async def hosts_at(self, name: NacosName, host: Host) -> list[Host]:
        """Fetch the instances of a service that have the same IP address and port as ``host``."""
        return [
            other
            for other in await self.hosts(name)
            if (other.ip, other.port) == (host.ip, host.port)
        ]

    async def registration_of(self, name: NacosName, host: Host) -> Registration | None:
        """Fetch one instance, even if it is disabled. Return None if it does not exist."""
        # The status for a missing instance depends on the version of Nacos.
        response = await self._request(
            "GET",
            f"{self._base_path}/instance",
            params=_instance_params(name, host),
            accept=(400, 500, *NO_SUCH_API),
        )
        if not response.is_success:
            return None
        return _decode(response.content, Registration, self._base_path)

    async def register(self, name: NacosName, host: Host) -> None:
        metadata = msgspec.json.encode(host.metadata).decode()
        form = {"weight": host.weight, "healthy": host.healthy, "metadata": metadata}
        await self._request(
            "POST", f"{self._base_path}/instance", data=_instance_params(name, host) | form
        )

    async def deregister(self, name: NacosName, host: Host) -> None:
        await self._request(
            "DELETE", f"{self._base_path}/instance", params=_instance_params(name, host)
        )

    async def dubbo_mapping(self) -> dict[str, str]:
        """Fetch the comma-separated Dubbo applications that provide each interface."""
        try:
            return await self._read_mapping(self._base_path)
        except Rejected:
            if self._base_path != _V1:
                raise
            # By default, Nacos 3.0 and 3.1 serve version 1 for naming, but not for searches.
            return await self._read_mapping(_V3)

    async def _read_mapping(self, base_path: str) -> dict[str, str]:
        mapping: dict[str, str] = {}
        if base_path == _V1:
            tenant = "" if self._namespace == PUBLIC else self._namespace
            path = "/v1/cs/configs"
            scope = {"tenant": tenant, "group": "mapping"}
        else:
            path = "/v3/admin/cs/config/list"
            scope = {"namespaceId": self._namespace, "groupName": "mapping"}

        query = scope | {"search": "accurate", "dataId": "", "pageSize": NAMES_PER_PAGE}
        for page_number in itertools.count(1):
            response = await self._request("GET", path, params=query | {"pageNo": page_number})
            page = _decode(response.content, _Configs, base_path)
            for config in page.page_items:
                content = config.content
                if content is None:  # The v3 API lists configurations without their content.
                    config_query = scope | {"dataId": config.data_id}
                    response = await self._request(
                        "GET", "/v3/admin/cs/config", params=config_query
                    )
                    content = _decode(response.content, _Config, base_path).content
                mapping[config.data_id] = content or ""
            if page_number >= page.pages_available:
                break
        return mapping


def _decode[T](body: bytes, kind: type[T], base_path: str) -> T:
    if base_path != _V1:
        body = bytes(msgspec.json.decode(body, type=_ResponseV3[msgspec.Raw]).data)
    return msgspec.json.decode(body, type=kind)


def _service_params(name: NacosName) -> dict[str, object]:
    return {"namespaceId": name.namespace, "groupName": name.group, "serviceName": name.name}


def _instance_params(name: NacosName, host: Host) -> dict[str, object]:
    where = {"ip": host.ip, "port": host.port, "clusterName": host.cluster_name}
    return {**_service_params(name), **where, "ephemeral": True}
