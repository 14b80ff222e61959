"""A Sanic app that requires authentication outside of "/", and cannot serve after its cleanup."""

import os

from sanic import HTTPResponse, Request, Sanic
from shop import status_for

import waypost

app = waypost.asgi.registered(Sanic("shop"), "orders")
app.ctx.is_open = True


@app.on_request(priority=99)
async def authenticate(request: Request) -> HTTPResponse | None:
    return None if request.path == "/" else HTTPResponse(status=401)


@app.before_server_stop
async def clean_up(app: Sanic) -> None:
    app.ctx.is_open = False


@app.route("/", methods=["GET", "POST"])
async def respond(request: Request) -> HTTPResponse:
    return HTTPResponse(str(os.getpid()), status_for(request.body) if app.ctx.is_open else 500)


if __name__ == "__main__":
    app.run("0.0.0.0", int(os.environ["PORT"]))
