"""An application whose workers block their event loops while a file blocks-PID exists."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.applications import Starlette

import waypost
from waypost._client.lifecycle import observer

vars(observer).update(BLOCKED_S=1.0)


def block(flag: Path) -> None:
    while flag.exists():
        time.sleep(0.05)
    asyncio.get_running_loop().call_later(0.05, block, flag)


@asynccontextmanager
async def lifespan(_: Starlette) -> AsyncIterator[None]:
    block(Path(f"blocks-{os.getpid()}"))
    Path(f"serves-{os.getpid()}").touch()
    yield


app = waypost.asgi.registered(Starlette(lifespan=lifespan), "orders", port=int(os.environ["PORT"]))
