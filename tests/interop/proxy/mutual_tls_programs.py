"""An ordinary ASGI service, and an ordinary caller that prints one line for each call."""

import os
import select
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

_PAUSE_S = 0.05
_CALLS_MAX = 30_000


async def app(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "http":
        body = (await receive())["body"]
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": body})


def post() -> str:
    import requests

    response = requests.post("http://prices.waypost/", "python-payload", timeout=30)
    return "ok" if response.text == "python-payload" else response.text


def grpc_caller(address: str) -> Callable[[], str]:
    import grpc

    who = grpc.insecure_channel(address).unary_unary("/test.Echo/Who")
    return lambda: (
        "ok" if who(b"", 30, wait_for_ready=True).startswith(b"grpc-payload") else "wrong"
    )


def echo() -> str:
    import redis

    with redis.Redis.from_url(os.environ["CACHE_URL"]) as client:
        return "ok" if client.echo("redis-payload") == b"redis-payload" else "wrong"


def query() -> str:
    """Open a connection for one query, as Django does."""
    command = "psql", "-XAtc", "SELECT 'ok'", os.environ["DB_URL"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    return done.stdout + done.stderr


def repeat(name: str, call: Callable[[], str]) -> None:
    for _ in range(_CALLS_MAX):
        try:
            result = call()
        except Exception as error:
            result = repr(error)
        os.write(1, f"{name} {' '.join(result.split())}\n".encode())
        select.select([], [], [], _PAUSE_S)  # Under libfaketime 0.9.10, time.sleep raises EINVAL.


def main() -> None:
    """Call each argument, which is "http", "redis", "postgres" or the address of a gRPC server."""
    for name in sys.argv[1:]:
        calls = {"http": post, "redis": echo, "postgres": query}
        call = calls.get(name) or grpc_caller(os.path.expandvars(name))
        threading.Thread(target=repeat, args=(name, call)).start()


if __name__ == "__main__":
    main()
    threading.Event().wait()
