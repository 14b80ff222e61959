"""The response of an API that is not enabled on this node."""

import logging
from typing import Self

from waypost._server.api.http_server.app import HttpApi
from waypost._server.api.http_server.errors import NotSupported
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.api.http_server.router import AnyRoute, Router
from waypost._server.registry.views.interface import ReadView
from waypost.errors import WaypostError

log = logging.getLogger("waypost.api.http")


class DisabledApi(HttpApi[AnyRoute]):
    """Responds to every request with 501."""

    def __init__(self, reads: ReadView, message: str) -> None:
        super().__init__(Router[AnyRoute](()), reads)
        self._message = message
        self._has_logged = False

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        return self

    async def public_response(self, request: Request, error: WaypostError) -> BufferedResponse:  # noqa: ARG002
        """Give the same response without a token, because no token would help."""
        return self.error_response(self.unknown_route(request.path))

    def unknown_route(self, path: str) -> NotSupported:  # noqa: ARG002
        if not self._has_logged:  # Many client libraries show only the status code.
            self._has_logged = True
            log.warning("A client has received 501. %s", self._message)
        return NotSupported(self._message)
