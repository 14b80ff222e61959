"""Programs without a hook. $SETUP has further statements, such as a call of ``instrument``."""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

PORT = int(os.environ["PORT"])
SECRET_KEY, ALLOWED_HOSTS, WSGI_APPLICATION = "test", ["*"], f"{__name__}.wsgi"


def wsgi(_: Any, respond: Any) -> list[bytes]:
    respond("200 OK", [])
    return [b"ok"]


async def asgi(scope: Any, receive: Any, send: Any) -> None:
    assert scope["type"] == "http"
    await receive()  # Hypercorn 0.19.2 fails if an application responds without yielding first.
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})


async def aiohttp() -> Any:
    return import_module("aiohttp.web").Application()


def flask() -> Any:
    return import_module("flask").Flask(__name__)


def run_aiohttp() -> None:
    import_module("aiohttp.web").run_app(aiohttp(), host="127.0.0.1", port=PORT)


def run_hypercorn() -> None:
    config = import_module("hypercorn").Config.from_mapping(bind=f"127.0.0.1:{PORT}")
    asyncio.run(import_module("hypercorn.asyncio").serve(asgi, config))


def run_spawned() -> None:
    import_module("waypost").instrument("orders", version="1")
    import_module("uvicorn").run("plain_apps:asgi", port=PORT, workers=2)


def run_celery() -> None:
    import_module("celery").Celery(broker="memory://").worker_main(["worker", "--pool=solo"])


def grpc_server(module: str, port: int) -> Any:
    def echo(request: bytes, _: object) -> bytes:
        return request

    grpc, server = import_module("grpc"), import_module(module).server(ThreadPoolExecutor())
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Orders", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    return server


def run_grpc() -> None:
    server = grpc_server("grpc", PORT)
    server.start()
    server.wait_for_termination()


def run_grpc_aio() -> None:
    async def serve() -> None:
        server, stopping = grpc_server("grpc.aio", PORT), asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
        await server.start()
        await stopping.wait()
        await server.stop(1)

    asyncio.run(serve())


def run_several() -> None:
    server = grpc_server("grpc", int(sys.argv[2]))
    server.start()
    metrics = import_module("werkzeug.serving").make_server("127.0.0.1", int(sys.argv[3]), wsgi)
    threading.Thread(target=metrics.serve_forever, daemon=True).start()
    import_module("uvicorn").run(asgi, port=int(sys.argv[4]))


if "plain_apps.NoLifespan" in sys.argv:
    base = import_module("uvicorn.workers").UvicornWorker
    NoLifespan = type("NoLifespan", (base,), {"CONFIG_KWARGS": {"lifespan": "off"}})

exec(os.environ["SETUP"])
if __name__ == "__main__":
    globals()[f"run_{sys.argv[1]}"]()
