import os

from quart import Quart, request
from shop import status_for

import waypost

app = waypost.asgi.registered(Quart("shop"), "orders")


@app.route("/", methods=["GET", "POST"])
async def respond() -> tuple[str, int]:
    return str(os.getpid()), status_for(await request.get_data(as_text=False))


if __name__ == "__main__":
    app.run("0.0.0.0", int(os.environ["PORT"]), use_reloader=False)
