"""An aiohttp app that requires authentication outside of "/"."""

import asyncio
import os

from aiohttp import web
from aiohttp.typedefs import Handler
from shop import status_for


@web.middleware
async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.path != "/":
        raise web.HTTPUnauthorized
    return await handler(request)


async def respond(request: web.Request) -> web.Response:
    status = status_for(await request.read())
    await asyncio.sleep(float(request.query.get("takes", 0.01)))
    return web.Response(text=str(os.getpid()), status=status)


app = web.Application(middlewares=[authenticate])
app.router.add_route("*", "/", respond)
