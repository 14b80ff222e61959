"""The Nacos HTTP API: its routes, and the handlers for instances and logins.

Version 1 responds with ``ok`` or plain JSON. Versions 2 and 3 wrap the same data in an envelope
with a result code.

Source: the "Open API" (1.x, 2.x) and "Client API" (3.x) documentation at nacos.io.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Self

import msgspec

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.native.commands import OperatorValues, OverrideField
from waypost._compat.listings import without_additions
from waypost._compat.nacos.admin_routes import AdminRoutes
from waypost._compat.nacos.catalog_view import POLL_MS, CatalogView, page_of
from waypost._compat.nacos.config_routes import ConfigListeners, ConfigRoutes
from waypost._compat.nacos.host_finder import HostFinder
from waypost._compat.nacos.host_list import HostList
from waypost._compat.nacos.instances import host_of, id_of, meta_of, timeouts_ms
from waypost._compat.nacos.logins import (
    LOGIN_S,
    is_login_token,
    login_token,
    token_hash_of,
    verify_password,
)
from waypost._compat.nacos.parameters import NacosParameters, read_parameters
from waypost._compat.nacos.payloads import Envelope, NoConfig, NotServed, Password, message_of
from waypost._compat.nacos.registrations import Registrations
from waypost._server.api.http_server.app import ChunkedResponse, HttpApi, Response, response_of
from waypost._server.api.http_server.errors import STATUSES, WrongMethod, code_of, headers_of
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.api.http_server.router import Route, Router
from waypost._server.api.http_server.tokens import sent_token
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, json_array
from waypost.errors import (
    Invalid,
    Unauthenticated,
    Unavailable,
    UnknownInstance,
    UnknownService,
    WaypostError,
)

_Route = Route[Callable[[NacosParameters], Awaitable[object]]]
_LOGINS: Final = ("/v1/auth/login", "/v1/auth/users/login", "/v3/auth/user/login")
# These paths have the response format of version 1 in every version.
_WITHOUT_ENVELOPE: Final = (*_LOGINS, "/v2/ns/instance/beat")
_BEAT_OK = 10_200  # The result code of a heartbeat for a registered instance.
_BEAT_UNKNOWN = 20_404  # The result code of a heartbeat for an unknown instance.
_ERROR_CODES: Final = {400: 10_000, 403: 10_001, 404: 20_004}
_INSTANCE_NOT_FOUND = 21_003
_SERVER_ERROR = 30_000

# The statuses that differ from those of the other APIs. An unsupported path must not return 404,
# which Nacos clients read as "the data does not exist".
_STATUSES: Final[dict[type[WaypostError], int]] = {
    Unauthenticated: 403,
    NoConfig: 404,
    NotServed: 501,
    WrongMethod: 501,
}


class LongArray:
    """The encoded items of a JSON array that may be too long to copy in one step."""

    def __init__(self, items: list[bytes]) -> None:
        self.items = items


async def encode_in_chunks(result: object) -> list[bytes]:
    """Return the JSON of a result in chunks. The result may contain one ``LongArray``."""
    items: list[bytes] = []

    def leave_gap(array: LongArray) -> msgspec.Raw:
        items.extend(array.items)
        return msgspec.Raw(b"[\0]")  # JSON never contains this byte unescaped.

    # Encode the result with a null byte in place of the array's items, and split it there.
    start, gap, end = msgspec.json.encode(result, enc_hook=leave_gap).partition(b"\0")
    return await json_array(items, start, end) if gap else [start]


class NacosApi(HttpApi[_Route]):
    name = "nacos"
    has_login = True

    def __init__(self, node: Node, features: Features, view: CatalogView) -> None:
        self._configs = ConfigRoutes(features)
        self._config_listeners = ConfigListeners(features)
        self._admin = AdminRoutes(view, self._configs)
        routes = [*self._naming_routes(), *self._config_routes(), *self._server_routes()]
        super().__init__(Router(routes), features.registry.unfiltered)

        self.features = features
        self._node = node
        self._view = view
        self._registrations = Registrations(node, features)
        self._finder = HostFinder(node)

    def _naming_routes(self) -> list[_Route]:
        admin = self._admin
        routes: list[_Route] = [
            Route("GET", "/v1/ns/instance/list", self._service_info),
            Route("PUT", "/v1/ns/instance/beat", self._beat),
            Route("GET", "/v1/ns/service", admin.service_v1),
            Route("GET", "/v1/ns/service/list", self._service_names),
            Route("GET", "/v1/ns/catalog/instances", admin.hosts_v1),
            Route("GET", "/v1/ns/catalog/service", admin.catalog_service),
            Route("GET", "/v1/ns/catalog/services", admin.services_v1),
            Route("GET", "/v2/ns/instance/list", self._service_info),
            Route("PUT", "/v2/ns/instance/beat", self._beat),
            Route("GET", "/v2/ns/service", admin.service),
            Route("GET", "/v2/ns/service/list", self._service_names_v2),
            Route("GET", "/v2/ns/catalog/instances", admin.hosts_v2),
            Route("GET", "/v3/client/ns/instance/list", self._hosts),
            Route("POST", "/v3/client/ns/instance", self._register),
            Route("DELETE", "/v3/client/ns/instance", self._deregister),
            Route("GET", "/v3/admin/ns/instance/list", admin.hosts),
            Route("PUT", "/v3/admin/ns/instance/partial", self._update),
            Route("GET", "/v3/admin/ns/service", admin.service),
            Route("GET", "/v3/admin/ns/service/list", admin.services_v3),
        ]

        for path in ("/v1/ns/instance", "/v2/ns/instance", "/v3/admin/ns/instance"):
            routes += [
                _Route("GET", path, self._host),
                _Route("POST", path, self._register),
                _Route("PUT", path, self._update),
                _Route("PATCH", path, self._update),
                _Route("DELETE", path, self._deregister),
                _Route("PUT", f"{path}/metadata/batch", self._change_metadata),
                _Route("DELETE", f"{path}/metadata/batch", self._change_metadata),
            ]
        return routes

    def _config_routes(self) -> list[_Route]:
        configs = self._configs
        routes: list[_Route] = [
            Route("GET", "/v1/cs/configs", configs.get_v1),
            Route("POST", "/v1/cs/configs/listener", self._config_listeners.listen),
            Route("GET", "/v2/cs/config", configs.content),
            Route("GET", "/v3/client/cs/config", configs.get_v3),
            Route("GET", "/v3/admin/cs/config", configs.details),
            Route("GET", "/v3/admin/cs/config/list", configs.search_v3),
        ]

        for path in ("/v1/cs/configs", "/v2/cs/config", "/v3/admin/cs/config"):
            routes += [
                _Route("POST", path, configs.publish),
                _Route("DELETE", path, configs.remove),
            ]
        return routes

    def _server_routes(self) -> list[_Route]:
        routes: list[_Route] = [
            # The console's address, which the health checks of containers often request.
            Route("GET", "", self._readiness),
            Route("GET", "/actuator/health", self._health),
            Route("GET", "/v1/ns/operator/metrics", self._status),
            Route("GET", "/v1/console/namespaces", self._admin.namespaces_v1),
            Route("GET", "/v2/ns/operator/metrics", self._status),
            Route("GET", "/v2/console/namespace/list", self._admin.namespaces),
            Route("GET", "/v3/admin/ns/ops/metrics", self._status),
            Route("GET", "/v3/admin/core/namespace/list", self._admin.namespaces_v3),
        ]

        for path in ("/v1/console/health", "/v2/console/health", "/v3/admin/core/state"):
            routes += [
                _Route("GET", f"{path}/liveness", self._liveness),
                _Route("GET", f"{path}/readiness", self._readiness),
            ]

        for path in _LOGINS:
            routes += [_Route("GET", path, self._log_in), _Route("POST", path, self._log_in)]
        return routes

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        """Return this API unchanged, because the catalog view checks permissions on every read."""
        return self

    def close(self) -> None:
        self._config_listeners.close()

    def path_of(self, request: Request) -> str:
        return request.path.lstrip("/").removeprefix("nacos").rstrip("/")

    async def token_hashes_of(self, request: Request) -> list[bytes]:
        """Return a list with the hash of the request's access token, or an empty list.

        A login request sends the access token as its password. Other requests send the short-lived
        login token that the login has returned, or else the password too. If the Authorization
        header holds a login token, this method also clears that header in ``request.headers``.
        """
        params = await read_parameters(request, is_authenticated=False)
        if self.path_of(request) in _LOGINS:
            return [self._verify_password(params.username, params.password)]

        token = params.access_token or request.headers.get("accesstoken")
        bearer = sent_token(request.headers)
        if is_login_token(bearer):
            token = bearer
            # Remove the Authorization header. Otherwise, the common authentication code would treat
            # the login token as an access token and reject it.
            request.headers = request.headers | {"authorization": ""}

        if token:
            token_hash, _ = token_hash_of(self._node, token)
            return [token_hash]

        # Like Nacos, accept both as parameters or as headers, and prefer any token to them.
        username = params.username or request.headers.get("username", "")
        password = params.password or request.headers.get("password", "")
        if password and not bearer:
            return [self._verify_password(username, password)]
        return []

    def _verify_password(self, username: str, password: str) -> bytes:
        return verify_password(self._node, Password(username, sha256_of(password)))

    async def call(
        self,
        route: _Route,
        request: Request,
        parameters: dict[str, str],  # noqa: ARG002
    ) -> Response:
        result = await route.handler(await read_parameters(request))
        if isinstance(result, BufferedResponse | ChunkedResponse):
            return result

        is_enveloped = (
            route.path.startswith(("/v2/", "/v3/")) and route.path not in _WITHOUT_ENVELOPE
        )
        if is_enveloped and not isinstance(result, Envelope):
            result = Envelope(code=0, message="success", data=result)

        if isinstance(result, str):
            return BufferedResponse.of(result.encode(), content_type=b"text/plain;charset=UTF-8")
        return response_of(await encode_in_chunks(result), b"application/json", [])

    def error_response(self, error: Exception) -> BufferedResponse:
        """Return an error response in the JSON envelope format of Nacos API version 3.

        The same format is used for version 1 clients, which display the body without parsing it.
        """
        if not isinstance(error, WaypostError):
            return super().error_response(error)

        status = code_of(error, STATUSES | _STATUSES)
        body = msgspec.json.encode(
            Envelope(_ERROR_CODES.get(status, _SERVER_ERROR), message_of(error))
        )
        return BufferedResponse.of(body, status, b"application/json", headers_of(error))

    def unknown_route(self, path: str) -> NotServed:
        return NotServed(
            f"Waypost does not support the Nacos path {path[:200]!r}. "
            "See docs/compat/nacos.md for the supported features."
        )

    async def _log_in(self, params: NacosParameters) -> object:
        """Issue a login token.

        If authentication is not enforced, any password is accepted. Clients that migrate from a
        Nacos server can then keep their existing credentials.
        """
        principal = PRINCIPAL.get()
        token_hash = sha256_of(params.password)
        return {
            "accessToken": login_token(self._node, params.username, token_hash),
            "tokenTtl": LOGIN_S,
            "globalAdmin": principal is not None and principal.identity.grants.admin,
            "username": params.username,
        }

    # Reads

    def _host_list(self, params: NacosParameters) -> HostList:
        return self._view.host_list(params.name(), PRINCIPAL.get())

    async def _service_info(self, params: NacosParameters) -> object:
        hosts = self._host_list(params)
        await hosts.prepare()
        hosts.require_complete()
        clusters = params.clusters or params.cluster_name
        selected = LongArray(hosts.hosts(clusters, params.healthy_only))
        hosts.advance_timestamp()
        info = hosts.info_with(clusters, selected)
        return info | {"name": params.name().grouped, "cacheMillis": POLL_MS, "allIPs": False}

    async def _hosts(self, params: NacosParameters) -> object:
        hosts = self._host_list(params)
        await hosts.prepare()
        hosts.require_complete()
        return LongArray(hosts.hosts(params.cluster_name, params.healthy_only))

    async def _host(self, params: NacosParameters) -> object:
        name = params.name()
        params = await self._with_cluster(params)
        wanted = id_of(name, params.host())

        async for host in cooperatively(await self._admin.hosts(params)):
            if id_of(name, host) == wanted:
                # Version 1 has ``service`` here, but ``serviceName`` in a list.
                return msgspec.to_builtins(host) | {"service": name.grouped}
        raise _unknown_instance(params)

    async def _service_names(self, params: NacosParameters) -> object:
        names = await self._view.names(params.namespace_id, params.group_name, PRINCIPAL.get())
        return {"count": len(names), "doms": page_of(names, params.page_no, params.page_size)}

    async def _service_names_v2(self, params: NacosParameters) -> object:
        names = await self._view.names(params.namespace_id, params.group_name, PRINCIPAL.get())
        return {"count": len(names), "services": page_of(names, params.page_no, params.page_size)}

    async def _status(self, _: NacosParameters) -> object:
        return {"status": "DOWN" if self._node.unready_reason else "UP"}

    async def _health(self, params: NacosParameters) -> object:
        await self._readiness(params)
        return {"status": "UP"}

    async def _liveness(self, params: NacosParameters) -> object:
        return "OK" if "/v1/" in params.request.path else "ok"

    async def _readiness(self, params: NacosParameters) -> object:
        if self._node.unready_reason:
            raise Unavailable(self._node.unready_reason)
        return await self._liveness(params)

    # Writes

    async def _register(self, params: NacosParameters) -> object:
        """Register a host, or only renew it if the request has the ``heartBeat`` flag."""
        name = params.name()
        host = params.host()
        if not params.heart_beat:
            await self._registrations.register_address(name, host, params.sender)
            return "ok"

        record = await self._registrations.renew(name, host, params.sender)
        if record is None:
            return Envelope(_INSTANCE_NOT_FOUND, _unknown_instance(params).message)
        return "ok"

    async def _deregister(self, params: NacosParameters) -> object:
        await self._registrations.deregister(params.name(), params.host())
        return "ok"

    async def _update(self, params: NacosParameters) -> object:
        """Override an instance's weight, enabled flag or metadata, as an operator.

        Unlike Nacos, keep the values that the request omits.
        """
        params = await self._with_cluster(params)
        name = params.name()
        host = params.host()
        before = await self._finder.find_latest(name, host)

        # An operator may enable an instance again while its provider is restarting.
        key = key_of(before) if before else self._finder.retained_override(name, host)
        if key is None:
            raise _unknown_instance(params)

        # The parameter has two spellings.
        enabled = params.enable if params.enabled is None else params.enabled
        weight = None if params.weight is None else host.own_weight
        values = OperatorValues(
            weight=weight, enabled=enabled, meta=without_additions(meta_of(host.metadata))
        )
        # As in Nacos, the metadata replaces the operator's earlier pairs, but not the provider's.
        reset: tuple[OverrideField, ...] = ("meta",) if params.metadata else ()
        await self.features.overrides.change(*key, values, reset)
        return "ok"

    async def _change_metadata(self, params: NacosParameters) -> object:
        """Add or remove an operator's metadata pairs, for the listed instances or for all."""
        if not params.metadata:
            raise Invalid("The metadata parameter is required.", field="metadata")

        name = params.name()
        pairs = without_additions(meta_of(params.pairs()))

        updated: list[str] = []
        for record in await self._finder.find_all(name, params.hosts()):
            key = key_of(record)
            host = host_of(name, record)
            if params.request.method == "DELETE":
                current = self._node.catalog.overrides.values_of(key).meta
                remaining = {field: text for field, text in current.items() if field not in pairs}
                values = OperatorValues(meta=remaining)
                reset: tuple[OverrideField, ...] = ("meta",)
            else:
                values = OperatorValues(meta=pairs)
                reset = ()

            try:
                await self.features.overrides.change(*key, values, reset)
            except UnknownInstance, UnknownService:
                continue  # The instance was removed meanwhile.

            kind = "ephemeral" if host.ephemeral else "persist"
            updated.append(f"{host.ip}:{host.port}:unknown:{host.cluster_name}:{kind}")
        return {"updated": updated}

    async def _beat(self, params: NacosParameters) -> object:
        """Renew a host. If it is unknown and the heartbeat describes it, register it again."""
        name = params.name()
        host = params.host()
        record = await self._registrations.renew(name, host, params.sender)
        if record is None and params.beat:
            await self._registrations.register_address(name, host, params.sender)

        interval_ms, _, _ = timeouts_ms(record.instance.meta if record else host.metadata)
        return {
            "code": _BEAT_OK if record or params.beat else _BEAT_UNKNOWN,
            "clientBeatInterval": interval_ms,
            # Disable Nacos's "light" heartbeats. Only a full heartbeat has enough data to register
            # the instance again if it has expired.
            "lightBeatEnabled": False,
        }

    async def _with_cluster(self, params: NacosParameters) -> NacosParameters:
        """Add the cluster in which the address is registered, if the request names no cluster."""
        if params.cluster_name or params.cluster:
            return params
        host = await self._finder.locate(params.name(), params.host())
        return msgspec.structs.replace(params, cluster_name=host.cluster_name or "")


def _unknown_instance(params: NacosParameters) -> UnknownInstance:
    return UnknownInstance(
        f"No Nacos client has registered {join_host_port(params.ip[:80], params.port or 0)} in "
        f"{params.name().grouped!r}. Check the cluster and the namespace, or register the instance."
    )
