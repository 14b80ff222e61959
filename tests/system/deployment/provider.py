"""A provider that responds with its version. It registers itself if ``$WAYPOST`` is set.

Usage: ``provider SERVICE VERSION FAULT_FILE``. Responses have status 500 while the file exists.
"""

import logging
import os
import sys
from typing import Any, Final

import uvicorn

from tests.system.deployment.calls import SERVICE_PORT

LEASE_S: Final = 6.0
"""As long as an agent's session, and short enough to expire well within a fault."""
_KEEP_ALIVE_S: Final = 600
"""Longer than httpx keeps an idle connection, so that no POST races with the server's close."""


def main(service: str, version: str, fault_file: str) -> None:
    async def respond(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            for _ in "startup", "shutdown":
                await send({"type": f"{(await receive())['type']}.complete"})
            return
        status = 500 if os.path.exists(fault_file) else 200
        headers = [(b"content-length", b"%d" % len(version))]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": version.encode()})

    app = respond
    if "WAYPOST" in os.environ:
        import waypost

        app = waypost.asgi.registered(respond, service, version=version, ttl=LEASE_S)
    uvicorn.run(
        app,
        host="0.0.0.0",
        port=SERVICE_PORT,
        log_level="warning",
        timeout_keep_alive=_KEEP_ALIVE_S,
    )


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    main(*sys.argv[1:])
