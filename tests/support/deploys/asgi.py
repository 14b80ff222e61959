"""The service ``orders``, whose behavior depends on ``$RELEASE`` or else on its version.

"faulty" fails every call, "crash" exits before it registers, and "slow" takes long to start.
"""

import json
import os
import time
from typing import Any

import waypost

RELEASE = os.environ.get("RELEASE") or os.environ["WAYPOST_VERSION"]
if RELEASE == "crash":
    raise RuntimeError("This release crashes at start.")
if RELEASE == "slow":
    time.sleep(40)  # Longer than a script may take to report a crash.
STARTED = time.monotonic()


async def orders(scope: Any, _receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        body = json.dumps([RELEASE, time.monotonic() - STARTED]).encode()
        await send({"type": "http.response.start", "status": 500 if RELEASE == "faulty" else 200})
        await send({"type": "http.response.body", "body": body})


app = waypost.asgi.registered(orders, "orders")
