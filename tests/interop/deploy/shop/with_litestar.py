import os

from litestar import Litestar, Request, Response, route
from shop import status_for

import waypost


@route("/", http_method=["GET", "POST"])
async def respond(request: Request) -> Response[str]:
    return Response(str(os.getpid()), status_code=status_for(await request.body()))


app = waypost.asgi.registered(Litestar([respond]), "orders")
