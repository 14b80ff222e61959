"""The address of each entry: it has the entry's card, and passes calls on to its replicas."""

from typing import Final

from starlette.requests import Request

from waypost.descriptions import AgentProtocol
from waypost.doors.agents.cards import SERVER_CARD, agent_card, server_card, url_of
from waypost.doors.agents.directory import AgentDirectory
from waypost.doors.agents.directory_door import DirectoryDoor, document, origin_of
from waypost.doors.agents.listings import Listing
from waypost.doors.agents.mcp_registry_api import NAME_PATTERN
from waypost.doors.agents.passed_call import RELAY_HEADER, PassedCall, passed_on
from waypost.doors.agents.relay import Relay, RelayedCall
from waypost.doors.web.door import Answer, Handler
from waypost.doors.web.errors import UnknownRoute
from waypost.doors.web.requests import check_origin, read_body
from waypost.doors.web.router import Route, Router, with_heads
from waypost.errors import Invalid
from waypost.health_checks import PROBE_HEADER
from waypost.mcp_messages import JsonRpc, message_in
from waypost.registry.callers import CALLER
from waypost.registry.verbs import NodeRegistry
from waypost.transport.dialer import Dialer

BODY_BYTES_MAX: Final = 4 << 20
"""As much as the SDKs' servers take."""
CALLS_MAX: Final = 4_096
_ID: Final = r"\w[\w.:@=+~-]*+"
_OPERATION: Final = (
    rf"(?:{_ID}/)?(?:message:(?:send|stream)|extendedAgentCard|card"
    rf"|tasks(?:/{_ID}(?:/pushNotificationConfigs(?:/{_ID})?)?)?)|"
)
"""The paths of A2A's HTTP+JSON, after a tenant.  Whatever else a replica serves stays its own."""


class GatewayDoor(DirectoryDoor):
    """What is mounted under ``/mcp`` and ``/a2a``."""

    def __init__(self, registry: NodeRegistry, directory: AgentDirectory, dialer: Dialer) -> None:
        servers = ("/mcp/{name}", "/mcp/{name}/versions/{version}")
        cards: list[Route[Handler]] = [
            *(
                Route[Handler]("GET", f"{at}/server-card", GatewayDoor._server_card)
                for at in servers
            ),
            Route("GET", "/a2a/{agent}/.well-known/agent-card.json", GatewayDoor._agent_card),
        ]
        calls = [
            Route[Handler](method, path, GatewayDoor._pass_on)
            for path in (*servers, "/a2a/{agent}", "/a2a/{agent}/{operation}")
            for method in ("GET", "POST", "DELETE")
        ]
        router = Router(with_heads(cards) + calls, {"name": NAME_PATTERN, "operation": _OPERATION})
        super().__init__(router, registry, directory)
        self._relay = Relay(directory, dialer, min(CALLS_MAX, registry.files.max // 4))
        registry.count_also(self._relay.metrics)

    def close(self) -> None:
        self._relay.close()

    def error_body(self, status: int, message: str) -> object:  # noqa: ARG002
        return JsonRpc().failure(message)

    async def _server_card(self, request: Request, name: str, version: str = "latest") -> Answer:
        listing = await self._listed("mcp", name, version)
        url = url_of(listing, origin_of(request), is_pinned=version != "latest")
        return document(request, server_card(listing, url), SERVER_CARD)

    async def _agent_card(self, request: Request, agent: str) -> Answer:
        listing = await self._listed("a2a", agent.lower(), "latest")
        return document(request, agent_card(listing, url_of(listing, origin_of(request))))

    async def _pass_on(
        self,
        request: Request,
        name: str = "",
        version: str = "latest",
        agent: str = "",
        operation: str = "",
    ) -> Answer:
        check_origin(request)
        if RELAY_HEADER in request.headers or PROBE_HEADER in request.headers:
            raise Invalid("this is the registry: register the replica's own address", field="host")
        protocol: AgentProtocol = "mcp" if name else "a2a"
        name, caller = name or agent.lower(), CALLER.get()
        body = await read_body(request, BODY_BYTES_MAX)
        await self.directory.catch_up()
        has_token = caller is not None and caller.has_token
        call = PassedCall(
            protocol=protocol,
            listings=lambda: self._listings(protocol, name, version),
            method=request.method,
            operation=operation,
            query=request.scope["query_string"],
            headers=passed_on(request.headers, request.scope["client"][0], has_our_token=has_token),
            body=body,
            message=message_in(body),
        )
        if not call.session and not call.listings():
            raise _not_listed(name)
        return RelayedCall(self._relay, call)

    def _listings(self, protocol: AgentProtocol, name: str, version: str) -> list[Listing]:
        found = self.directory.versions(protocol, name, self.registry.catalog.shows)
        return [each for each in found if version in ("latest", each.key.version)]

    async def _listed(self, protocol: AgentProtocol, name: str, version: str) -> Listing:
        await self.directory.catch_up()
        found = self._listings(protocol, name, version)
        if not found or not found[0].is_listed:
            raise _not_listed(name)
        return found[0]


def _not_listed(name: str) -> UnknownRoute:
    return UnknownRoute(f"{name[:200]!r} is not listed: GET /agents tells what you may call")
