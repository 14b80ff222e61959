"""The Nacos HTTP API: its route table, naming and login.

Version 1 responds with ``ok`` or plain JSON. Versions 2 and 3 wrap the same data in an envelope
with a result code.

Source: the "Open API" (1.x, 2.x) and "Client API" (3.x) documentation at nacos.io.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, Self

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Scope

from waypost._protocol.commands import OperatorValues
from waypost._protocol.host_port import join_host_port
from waypost._protocol.identities import sha256_of
from waypost._server.api.http_server.app import (
    AsgiResponse,
    BufferedResponse,
    ChunkedResponse,
    HttpApi,
)
from waypost._server.api.http_server.errors import headers_of, status_of
from waypost._server.api.http_server.router import Route, Router
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.api.nacos.catalog_view import POLL_MS, CatalogView, HostList, page_of
from waypost._server.api.nacos.config_routes import ConfigRoutes
from waypost._server.api.nacos.logins import (
    LOGIN_S,
    UNKNOWN_TOKEN_HASH,
    is_login_token,
    login_token,
    token_hash_of,
)
from waypost._server.api.nacos.parameters import NacosParameters, read_parameters
from waypost._server.api.nacos.payloads import NoConfig, NotServed, message_of
from waypost._server.api.nacos.registrations import Registrations
from waypost._server.catalog.tables.services import key_of
from waypost._server.interop.nacos.instances import ListedHost, host_of, id_of, meta_of, timeouts_ms
from waypost._server.interop.nacos.names import DEFAULT_GROUP, PUBLIC
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.registry.chunking import cooperatively
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.views.interface import ReadView
from waypost.errors import (
    Unauthenticated,
    Unavailable,
    UnknownInstance,
    UnknownService,
    WaypostError,
)
from waypost.model._limits import WEIGHT_MAX

_Route = Route[Callable[[NacosParameters], Awaitable[object]]]
_LOGINS: Final = ("/v1/auth/login", "/v1/auth/users/login", "/v3/auth/user/login")
_BEAT_OK, _BEAT_UNKNOWN = 10_200, 20_404
_CODES: Final = {400: 10_000, 403: 10_001, 404: 20_004}
"""The version 3 error code for each HTTP status."""
_INSTANCE_NOT_FOUND, _SERVER_ERROR = 21_003, 30_000
_STATUSES: Final[dict[type[WaypostError], int]] = {
    Unauthenticated: 403,
    NoConfig: 404,
    NotServed: 501,
}
"""The statuses that differ from those of the other APIs.

An unsupported path must not return 404, which Nacos clients read as "the data does not exist".
"""


class _Envelope(msgspec.Struct, frozen=True, gc=False):
    code: int
    message: str
    data: object = None


class NacosApi(HttpApi[_Route]):
    """The Nacos HTTP API, mounted under ``/nacos``."""

    name = "nacos"
    has_login = True

    def __init__(self, node: Node, registry: NodeRegistry, view: CatalogView) -> None:
        self._configs = configs = ConfigRoutes(registry)
        routes: list[_Route] = [
            Route("GET", "/v1/ns/instance/list", self._service_info),
            Route("PUT", "/v1/ns/instance/beat", self._beat),
            Route("GET", "/v1/ns/service/list", self._service_names),
            Route("GET", "/v1/ns/operator/metrics", self._status),
            Route("GET", "/v1/console/health/readiness", self._readiness),
            Route("GET", "/v1/console/health/liveness", self._liveness),
            Route("GET", "/v1/console/namespaces", self._namespaces_v1),
            Route("GET", "/v1/ns/service", self._service),
            Route("GET", "/v1/ns/catalog/instances", self._host_page),
            Route("GET", "/v1/ns/catalog/services", self._service_summaries),
            Route("GET", "/v1/cs/configs", configs.get_v1),
            Route("POST", "/v1/cs/configs/listener", configs.listen),
            Route("GET", "/v2/cs/config", configs.content),
            Route("GET", "/v2/console/namespace/list", self._namespaces),
            Route("GET", "/v2/ns/instance/list", self._service_info),
            Route("PUT", "/v2/ns/instance/beat", self._beat),
            Route("GET", "/v2/ns/service", self._service),
            Route("GET", "/v2/ns/service/list", self._service_names_v2),
            Route("GET", "/v2/ns/operator/metrics", self._status),
            Route("GET", "/v3/client/cs/config", configs.query),
            Route("GET", "/v3/admin/cs/config", configs.details),
            Route("GET", "/v3/admin/core/namespace/list", self._namespaces),
            Route("GET", "/v3/admin/core/state/liveness", self._liveness),
            Route("GET", "/actuator/health", self._health),
            Route("GET", "/v3/client/ns/instance/list", self._hosts),
            Route("GET", "/v3/admin/ns/instance/list", self._all_hosts),
            Route("GET", "/v3/admin/ns/service/list", self._service_page),
            Route("GET", "/v3/admin/core/state/readiness", self._readiness),
        ]
        for path in ("/v1/cs/configs", "/v2/cs/config", "/v3/admin/cs/config"):
            routes += [
                _Route("POST", path, configs.publish),
                _Route("DELETE", path, configs.remove),
            ]
        for version in ("v1", "v2", "v3/client", "v3/admin"):
            path = f"/{version}/ns/instance"
            routes += [
                _Route("POST", path, self._register),
                _Route("DELETE", path, self._deregister),
                _Route("PATCH", path, self._update),
            ]
            routes += [_Route("GET", path, self._host), _Route("PUT", path, self._update)]
        routes += [
            _Route(method, path, self._log_in) for method in ("GET", "POST") for path in _LOGINS
        ]
        super().__init__(Router(routes), registry.unfiltered)
        self.registry = registry
        self._node = node
        self._view = view
        self._registrations = Registrations(node, registry)

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        """Return this API unchanged.

        No filtered copy is needed, because the catalog view checks the principal's permissions on
        every read.
        """
        return self

    def close(self) -> None:
        self._configs.close()

    def path_of(self, scope: Scope) -> str:
        return super().path_of(scope).lstrip("/").removeprefix("nacos").rstrip("/")

    async def token_hashes_of(self, request: Request) -> list[bytes]:
        given = await read_parameters(request, is_authenticated=False)
        if self.path_of(request.scope) in _LOGINS:
            token_hash = sha256_of(given.password)
            is_right = self._node.catalog.identities.by_token_hash.get(token_hash) == given.username
            return [token_hash if is_right else UNKNOWN_TOKEN_HASH]
        token = given.access_token or request.headers.get("accesstoken")
        if is_login_token(bearer := sent_token(request.headers)):
            token = bearer
            # Remove the Authorization header. Otherwise, the common authentication code would treat
            # the login token as an access token and reject it.
            others = [each for each in request.headers.raw if each[0] != b"authorization"]
            request.scope["headers"] = others
        return [token_hash_of(self._node, token)[0]] if token else []

    async def call(
        self,
        route: _Route,
        request: Request,
        parameters: dict[str, str],  # noqa: ARG002
    ) -> AsgiResponse:
        result = await route.handler(await read_parameters(request))
        if isinstance(result, BufferedResponse | ChunkedResponse):
            return result
        is_enveloped = route.path.startswith(("/v2/", "/v3/")) and route.path not in _LOGINS
        if is_enveloped and not isinstance(result, _Envelope):
            result = _Envelope(0, "success", result)
        if isinstance(result, str):
            return BufferedResponse.of(result.encode(), content_type=b"text/plain;charset=UTF-8")
        return BufferedResponse.of(msgspec.json.encode(result), content_type=b"application/json")

    def error_response(self, error: Exception) -> AsgiResponse:
        """Return an error response in the JSON envelope format of Nacos API version 3.

        The same format is used for version 1 clients, which display the body without parsing it.
        """
        if not isinstance(error, WaypostError):
            return super().error_response(error)
        status = next((code for kind, code in _STATUSES.items() if isinstance(error, kind)), 0)
        status = status or status_of(error)
        body = msgspec.json.encode(_Envelope(_CODES.get(status, _SERVER_ERROR), message_of(error)))
        return Response(body, status, headers_of(error), "application/json")

    def unknown_route(self, path: str) -> NotServed:
        return NotServed(
            f"Waypost does not support the Nacos path {path[:200]!r}. See docs/apis/nacos.md for "
            "the supported features."
        )

    async def _log_in(self, given: NacosParameters) -> object:
        """Issue a login token.

        If authentication is not enforced, any password is accepted. Clients that migrate from a
        Nacos server can then keep their existing credentials.
        """
        principal, token_hash = PRINCIPAL.get(), sha256_of(given.password)
        return {
            "accessToken": login_token(self._node, given.username, token_hash),
            "tokenTtl": LOGIN_S,
            "globalAdmin": principal is not None and principal.identity.grants.admin,
            "username": given.username,
        }

    # Reads

    def _list(self, given: NacosParameters) -> HostList:
        return self._view.host_list(given.name(), PRINCIPAL.get())

    async def _service_info(self, given: NacosParameters) -> object:
        await (hosts := self._list(given)).prepare()
        hosts.require_sites()
        info = hosts.service_info(given.clusters or given.cluster_name, given.healthy_only)
        return info | {"name": given.name().grouped, "cacheMillis": POLL_MS}

    async def _hosts(self, given: NacosParameters) -> object:
        await (hosts := self._list(given)).prepare()
        hosts.require_sites()
        return hosts.hosts(given.cluster_name, given.healthy_only)

    async def _all_hosts(self, given: NacosParameters) -> list[ListedHost]:
        """List a service's instances for the admin API, including disabled instances."""
        name, records = given.name(), await self._list(given).records()
        hosts = [host_of(name, record) async for record in cooperatively(records)]
        hosts = [host for host in hosts if given.cluster_name in ("", host.cluster_name)]
        return [host for host in hosts if host.healthy or not given.healthy_only]

    async def _host(self, given: NacosParameters) -> object:
        name, given = given.name(), await self._located(given)
        wanted = id_of(name, given.host())
        async for host in cooperatively(await self._all_hosts(given)):
            if id_of(name, host) == wanted:
                # Version 1 has ``service`` here, but ``serviceName`` in a list.
                return msgspec.to_builtins(host) | {"service": name.grouped}
        raise _unknown(given)

    async def _service_names(self, given: NacosParameters) -> object:
        names = await self._view.names(given.namespace_id, given.group_name, PRINCIPAL.get())
        return {"count": len(names), "doms": page_of(names, given.page_no, given.page_size)}

    async def _service_names_v2(self, given: NacosParameters) -> object:
        names = await self._view.names(given.namespace_id, given.group_name, PRINCIPAL.get())
        return {"count": len(names), "services": page_of(names, given.page_no, given.page_size)}

    async def _host_page(self, given: NacosParameters) -> object:
        hosts = await self._all_hosts(given)
        return {"count": len(hosts), "list": page_of(hosts, given.page_no, given.page_size)}

    async def _service(self, given: NacosParameters) -> object:
        """Describe a service. Its settings cannot be changed, so they have Nacos's defaults."""
        name, hosts = given.name(), await self._all_hosts(given)
        if not hosts:
            raise UnknownService(f"The service {name.grouped!r} has no instances.")
        names = sorted({host.cluster_name or "" for host in hosts})
        settings = {"healthChecker": {"type": "TCP"}, "metadata": dict[str, str]()}
        return {
            "namespaceId": name.namespace,
            "groupName": name.group,
            "name": name.name,
            "protectThreshold": 0.0,
            "metadata": dict[str, str](),
            "selector": {"type": "none", "contextType": "NONE"},
            "clusters": [{"name": each} | settings for each in names],
            # Version 2 uses the following names.
            "namespace": name.namespace,
            "serviceName": name.name,
            "clusterMap": {each: {"clusterName": each} | settings for each in names},
            "ephemeral": hosts[0].ephemeral,
        }

    async def _service_summaries(self, given: NacosParameters) -> object:
        principal = PRINCIPAL.get()
        names = [
            name
            async for name in cooperatively(await self._view.all_names(principal))
            if name.namespace == (given.namespace_id or PUBLIC)
            and given.group_name_param in name.group
            and given.service_name_param in name.name
        ]
        names.sort(key=lambda name: name.grouped)
        summaries: list[object] = []
        async for name in cooperatively(page_of(names, given.page_no, given.page_size)):
            records = await self._view.host_list(name, principal).records()
            hosts = [host_of(name, record) async for record in cooperatively(records)]
            summary = {
                "name": name.name,
                "groupName": name.group,
                "clusterCount": len({host.cluster_name for host in hosts}),
                "ipCount": len(hosts),
                "healthyInstanceCount": sum(host.healthy for host in hosts),
                "triggerFlag": "false",
            }
            summaries.append(summary)
        return {"count": len(names), "serviceList": summaries}

    async def _namespaces(self, _: NacosParameters) -> object:
        """List the namespaces in which the principal can see a service or a configuration."""
        counts = Counter(config.tenant or PUBLIC for config, _ in await self._configs.stored())
        names = {name.namespace for name in await self._view.all_names(PRINCIPAL.get())}
        return [
            {
                "namespace": "" if name == PUBLIC else name,
                "namespaceShowName": name,
                "configCount": counts[name],
                "type": 0 if name == PUBLIC else 2,
            }
            for name in (PUBLIC, *sorted({*names, *counts} - {PUBLIC}))
        ]

    async def _namespaces_v1(self, given: NacosParameters) -> object:
        return _Envelope(200, "success", await self._namespaces(given))

    async def _service_page(self, given: NacosParameters) -> object:
        group = given.group_name_param or given.group_name or DEFAULT_GROUP
        names = await self._view.names(given.namespace_id, group, PRINCIPAL.get())
        names = [name for name in names if given.service_name_param in name]
        page = page_of(names, given.page_no, given.page_size)
        return {
            "totalCount": len(names),
            "pageNumber": given.page_no,
            "pagesAvailable": math.ceil(len(names) / max(given.page_size, 1)),
            "pageItems": [{"name": name, "groupName": group} for name in page],
        }

    async def _status(self, _: NacosParameters) -> object:
        return {"status": "DOWN" if self._node.unready_reason else "UP"}

    async def _health(self, given: NacosParameters) -> object:
        await self._readiness(given)
        return {"status": "UP"}

    async def _liveness(self, _: NacosParameters) -> object:
        return "ok"

    async def _readiness(self, _: NacosParameters) -> object:
        if self._node.unready_reason:
            raise Unavailable(self._node.unready_reason)
        return "ok"

    # Writes

    async def _register(self, given: NacosParameters) -> object:
        if not given.heart_beat:
            await self._registrations.register_address(given.name(), given.host(), given.sender)
        elif not await self._registrations.renew(given.name(), given.host()):
            return _Envelope(_INSTANCE_NOT_FOUND, _unknown(given).message)
        return "ok"

    async def _deregister(self, given: NacosParameters) -> object:
        await self._registrations.deregister(given.name(), given.host())
        return "ok"

    async def _update(self, given: NacosParameters) -> object:
        given = await self._located(given)
        name = given.name()
        before = await self._registrations.find_latest(name, given.host())
        if before is None:
            if not (host := given.host()).enabled or host.weight == 0:
                await self._registrations.withdraw(name, host)
            raise _unknown(given)
        enabled = given.enable if given.enabled is None else given.enabled
        weight = None if given.weight is None else min(given.weight, float(WEIGHT_MAX))
        values = OperatorValues(weight, enabled, meta_of(given.host()))
        # As in Nacos, the metadata replaces the operator's earlier pairs, but not the provider's.
        await self.registry.override(*key_of(before), values, ("meta",) if given.metadata else ())
        return "ok"

    async def _beat(self, given: NacosParameters) -> object:
        name, host = given.name(), given.host()
        record = await self._registrations.renew(name, host)
        if record is None and given.beat:
            await self._registrations.register_address(name, host, given.sender)
        return {
            "code": _BEAT_OK if record or given.beat else _BEAT_UNKNOWN,
            "clientBeatInterval": timeouts_ms(record.instance.meta if record else host.metadata)[0],
            # Disable Nacos's "light" heartbeats. Only a full heartbeat has enough data to register
            # the instance again if it has expired.
            "lightBeatEnabled": False,
        }

    async def _located(self, given: NacosParameters) -> NacosParameters:
        """Add the cluster in which the address is registered, if the request names no cluster."""
        if given.cluster_name or given.cluster:
            return given
        host = await self._registrations.locate(given.name(), given.host())
        return msgspec.structs.replace(given, cluster_name=host.cluster_name or "")


def _unknown(given: NacosParameters) -> UnknownInstance:
    return UnknownInstance(
        f"No Nacos client has registered {join_host_port(given.ip[:80], given.port)} in "
        f"{given.name().grouped!r}. Check the cluster and the namespace, or register the instance."
    )
