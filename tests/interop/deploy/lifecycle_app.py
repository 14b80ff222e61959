"""An application for every Python server in ``test_lifecycle.py``, like ``lifecycle_app.js``.

It loads once the file "start" exists. A request for /hold lasts as long as the file "holding",
which it creates. /events is an endless stream.
"""

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

while not Path("start").exists():
    time.sleep(0.02)


def chunks(path: str) -> Iterator[bytes]:
    if path == "/hold":
        (file := Path("holding")).touch()
        while file.exists():
            time.sleep(0.02)
    while path == "/events":
        yield b"event"
        time.sleep(0.2)
    yield b"ok"


def wsgi(environ: Any, respond: Any) -> Iterator[bytes]:
    respond("200 OK", [])
    return chunks(environ["PATH_INFO"])


async def asgi(scope: Any, _: Any, send: Any) -> None:
    assert scope["type"] == "http"
    body = chunks(scope["path"])
    chunk = await asyncio.to_thread(next, body)
    await send({"type": "http.response.start", "status": 200})
    while chunk:
        await send({"type": "http.response.body", "body": chunk, "more_body": True})
        chunk = await asyncio.to_thread(next, body, b"")
    await send({"type": "http.response.body"})


if __name__ == "__main__":  # Gradio runs its server in this way.
    import uvicorn

    server = uvicorn.Server(uvicorn.Config(asgi, port=int(os.environ["PORT"])))
    threading.Thread(target=server.run, daemon=True).start()
    threading.Event().wait()
