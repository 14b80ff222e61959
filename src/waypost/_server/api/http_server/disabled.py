"""A stand-in for an API that is not enabled on this node."""

from typing import Self

from starlette.responses import Response

from waypost._server.api.http_server.app import AsgiResponse, HttpApi
from waypost._server.api.http_server.router import AnyRoute, Router
from waypost._server.registry.views.interface import ReadView
from waypost.errors import WaypostError


class DisabledApi(HttpApi[AnyRoute]):
    """Responds to every request with 501.

    Consul and Nacos clients would read a 404 as "the key or configuration does not exist".
    """

    def __init__(self, reads: ReadView, message: str) -> None:
        super().__init__(Router[AnyRoute](()), reads)
        self._message = message

    def filtered_for(self, reads: ReadView) -> Self:  # noqa: ARG002
        return self

    def unknown_route(self, path: str) -> WaypostError:  # noqa: ARG002
        return WaypostError(self._message)

    def error_response(self, error: Exception) -> AsgiResponse:
        if type(error) is WaypostError:
            return Response(error.message + "\n", 501, media_type="text/plain")
        return super().error_response(error)
