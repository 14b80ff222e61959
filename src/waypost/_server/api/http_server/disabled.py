"""A stand-in for an API that is not enabled on this node."""

from typing import Self

from waypost._server.api.http_server.app import HttpApi
from waypost._server.api.http_server.errors import NotSupported
from waypost._server.api.http_server.router import AnyRoute, Router
from waypost._server.registry.views.interface import ReadView


class DisabledApi(HttpApi[AnyRoute]):
    """Responds to every request with 501."""

    def __init__(self, reads: ReadView, message: str) -> None:
        super().__init__(Router[AnyRoute](()), reads)
        self._message = message

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        return self

    def unknown_route(self, path: str) -> NotSupported:  # noqa: ARG002
        return NotSupported(self._message)
