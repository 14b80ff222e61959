"""The service ``orders``. Its version "faulty" starts normally, and fails every call."""

import json
import os
import time
from typing import Any

import waypost

VERSION = os.environ["WAYPOST_VERSION"]
STARTED = time.monotonic()


async def orders(scope: Any, _receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        body = json.dumps([VERSION, time.monotonic() - STARTED]).encode()
        await send({"type": "http.response.start", "status": 500 if VERSION == "faulty" else 200})
        await send({"type": "http.response.body", "body": body})


app = waypost.asgi.registered(orders, "orders")
