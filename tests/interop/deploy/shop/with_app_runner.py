"""An aiohttp server without a SIGTERM handler, as in aiohttp's example for AppRunner."""

import asyncio
import os

from aiohttp import web
from shop.web import app

import waypost


async def main() -> None:
    runner = web.AppRunner(waypost.aiohttp.registered(app, "orders"))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(os.environ["PORT"])).start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
