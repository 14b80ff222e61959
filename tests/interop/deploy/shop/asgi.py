import os

import anyio
from shop import status_for
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route


async def respond(request: Request) -> Response:
    status = status_for(await request.body())
    await anyio.sleep(0.01 if status == 200 else 0)  # The simulated latency.
    return Response(str(os.getpid()), status)


app = Starlette(routes=[Route("/", respond, methods=["GET", "POST"])])
