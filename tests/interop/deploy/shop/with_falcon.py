import os

from falcon.asgi import App, Request, Response
from shop import status_for

import waypost


class Orders:
    async def on_get(self, request: Request, response: Response) -> None:
        response.text, response.status = str(os.getpid()), status_for(await request.stream.read())

    on_post = on_get


app = waypost.asgi.registered(App(), "orders")
app.add_route("/", Orders())
