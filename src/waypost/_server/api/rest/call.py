"""One call: what a request to the JSON API asks."""

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.requests import Request

from waypost._protocol.agents.descriptions import with_protocol_checks
from waypost._protocol.health_checks import Check
from waypost._server.api.http_server.app import AsgiResponse
from waypost._server.api.http_server.requests import Parameters, sender_of
from waypost._server.api.rest.bodies import Registration
from waypost.model import Instance, validate_instance_id, validate_service

if TYPE_CHECKING:
    from waypost._server.api.rest.app import RestApi


class Call:
    """One request, as its handler sees it.

    It is checked as far as that needs no knowledge of the operation.
    """

    __slots__ = (
        "api",
        "check",
        "file",
        "id",
        "name",
        "query",
        "reads",
        "registry",
        "request",
        "service",
    )

    def __init__(
        self, api: "RestApi", request: Request, parameters: Mapping[str, str], query: Parameters
    ) -> None:
        self.api = api
        self.registry = api.registry
        self.reads = api.reads
        self.request = request
        self.query = query
        self.name = parameters.get("service", "")
        """The service as the path writes it."""
        self.service = validate_service(self.name) if self.name else ""
        self.id = parameters.get("id", "")
        self.file = parameters.get("file", "")
        self.check = parameters.get("check", "")
        for one in (self.id, self.check):
            if one:
                validate_instance_id(one)

    @property
    def sender(self) -> str:
        """The client's address; empty if it sent the request on behalf of somebody else."""
        client = self.request.client
        return "" if client is None else sender_of(client.host, self.request.headers)

    def checks_of(self, body: Registration, instance: Instance) -> tuple[Check, ...] | None:
        """The checks of a registration, as the registry keeps them."""
        checks = with_protocol_checks(instance, body.own_checks())
        return None if checks is None else self.registry.checks_from(self.sender, checks)


Handler = Callable[[Call, Any], Awaitable[AsgiResponse]]
"""Takes the call and the decoded body (None without one)."""
