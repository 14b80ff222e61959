"""A registration that is too large for one step of the event loop is rejected early."""

from tests.support.nodes import LocalServer
from waypost._compat.eureka.encoding import EUREKA_BODY_BYTES_MAX


async def test_large_eureka_registration_is_rejected(server: LocalServer) -> None:
    body = b"<instance/>".ljust(EUREKA_BODY_BYTES_MAX + 1)

    await server.request("/eureka/apps/WEB", 413, method="POST", content=body)
