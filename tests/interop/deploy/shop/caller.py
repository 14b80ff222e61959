"""A WSGI app that uses the client while it is imported, and can hold a request open."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import waypost

registry = waypost.connect().blocking()
registry.status()


def respond(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    if environ["PATH_INFO"] == "/hold":
        Path("holding").touch()
        while Path("holding").exists():
            time.sleep(0.01)
    count = len(registry.resolve("orders", health="any", consistency="linearizable").records)
    start_response("200 OK", [("content-length", "1")])
    return [b"%d" % count]


app = waypost.wsgi.registered(respond, "orders", linger=0)
while os.path.exists("stuck"):
    time.sleep(0.05)
