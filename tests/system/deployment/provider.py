"""A provider that responds with its version. It registers itself if ``$WAYPOST`` is set.

Usage: ``provider SERVICE VERSION FAULT_FILE``. Responses have status 500 while the file exists.
The path ``/status/N`` selects another status. HTTP and gRPC share one port, so that one control
applies to both.
"""

import logging
import os
import sys
from typing import Any, Final

import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config

from tests.system.deployment.calls import SERVICE_PORT

LEASE_S: Final = 6.0
"""As long as an agent's session, and short enough to expire well within a fault."""
_KEEP_ALIVE_S: Final = 600
"""Longer than httpx keeps an idle connection, so that no POST races with the server's close."""


def _http_response(status: int, body: bytes) -> list[dict[str, Any]]:
    headers = [(b"content-length", b"%d" % len(body))]
    return [
        {"type": "http.response.start", "status": status, "headers": headers},
        {"type": "http.response.body", "body": body},
    ]


def _grpc_response(status: int, body: bytes) -> list[dict[str, Any]]:
    """Return the ASGI messages of a unary response. An error has the body as its details."""
    headers = [(b"content-type", b"application/grpc")]
    trailers = [(b"grpc-status", b"0" if status == 200 else b"13"), (b"grpc-message", body)]
    return [
        {"type": "http.response.start", "status": 200, "headers": headers, "trailers": True},
        {"type": "http.response.body", "body": len(body).to_bytes(5) + body},
        {"type": "http.response.trailers", "headers": trailers},
    ]


def main(service: str, version: str, fault_file: str) -> None:
    async def respond(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            for _ in "startup", "shutdown":
                await send({"type": f"{(await receive())['type']}.complete"})
            return
        while (await receive()).get("more_body"):
            pass
        status = 500 if os.path.exists(fault_file) else 200
        if scope["path"].startswith("/status/"):
            status = int(scope["path"].removeprefix("/status/"))
        respond_by = _grpc_response if scope["http_version"] == "2" else _http_response
        for message in respond_by(status, version.encode()):
            await send(message)

    app = respond
    if "WAYPOST" in os.environ:
        import waypost

        app = waypost.asgi.registered(respond, service, version=version, ttl=LEASE_S)
    config = Config.from_mapping(
        bind=f"0.0.0.0:{SERVICE_PORT}",
        loglevel="warning",
        keep_alive_timeout=_KEEP_ALIVE_S,
        keep_alive_max_requests=sys.maxsize,
    )
    uvloop.run(serve(app, config))


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    main(*sys.argv[1:])
