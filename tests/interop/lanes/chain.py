"""The Python services of a chain: front, then ``reviews.js``, orders, mailer and ratings.

Each service appends ``NAME:OWN_LANE:MARK`` to the response of the next one. With ``$TRACED``, the
process uses OpenTelemetry's instrumentation too.
"""

import asyncio
import contextvars
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import count
from threading import get_ident
from typing import Any

import waypost

LANE = os.environ.get("WAYPOST_LANE", "")
TIMEOUT_S = 120


def hop(name: str, rest: str = "") -> str:
    return f"{name}:{LANE}:{waypost.current_lane()} {rest}".strip()


def front() -> Any:
    import opentelemetry

    # Don't let this namespace package mix the version in $PYTHONPATH with the installed one.
    opentelemetry.__path__ = [*opentelemetry.__path__][:1]
    import httpx
    from fastapi import FastAPI
    from fastapi.responses import PlainTextResponse

    app = FastAPI(default_response_class=PlainTextResponse)
    if os.environ.get("TRACED"):
        from opentelemetry import trace
        from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
        from opentelemetry.instrumentation.httpx import HTTPXClientInstrumentor
        from opentelemetry.sdk.trace import TracerProvider

        trace.set_tracer_provider(TracerProvider())
        FastAPIInstrumentor.instrument_app(app)
        HTTPXClientInstrumentor().instrument()
    blocking = httpx.Client(transport=waypost.httpx.Transport(), timeout=TIMEOUT_S)
    awaited = httpx.AsyncClient(transport=waypost.httpx.AsyncTransport(), timeout=TIMEOUT_S)
    threads = ThreadPoolExecutor(2)

    @app.get("/task")
    async def in_task() -> str:
        return hop("front", (await asyncio.create_task(awaited.get("http://reviews/"))).text)

    @app.get("/thread")
    def in_thread() -> str:
        return hop("front", blocking.get("http://reviews/").text)

    @app.get("/executor")
    async def in_executor() -> str:
        run = contextvars.copy_context().run
        return await asyncio.wrap_future(threads.submit(run, in_thread))

    return waypost.asgi.registered(app, "front")


def create_celery() -> Any:
    from celery import Celery

    return Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])


def orders() -> None:
    import grpc

    create_celery()  # Threads must not import Celery at the same time.

    @cache  # Celery's Redis backend cannot be shared among threads.
    def mailer(_thread: int) -> Any:
        return waypost.celery.sends_to(create_celery(), "mailer")

    def get(*_: Any) -> bytes:
        result = mailer(get_ident()).send_task("mail")
        try:
            return hop("orders", result.get(TIMEOUT_S)).encode()
        finally:
            result.forget()

    server = grpc.server(ThreadPoolExecutor(8))
    methods = {"Get": grpc.unary_unary_rpc_method_handler(get)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.Orders", methods)])
    waypost.grpc.serve(server, "orders", port=server.add_insecure_port("127.0.0.1:0"))


def mailer() -> None:
    import requests

    app, numbers = waypost.celery.registered(create_celery(), "mailer"), count()
    session = requests.Session()
    session.mount("http://", waypost.requests.Adapter())

    @app.task(name="mail", bind=True, max_retries=None)
    def mail(task: Any) -> str:
        if next(numbers) % 20 == 0:
            print("Retrying a task.", file=sys.__stdout__, flush=True)
            raise task.retry(countdown=0)
        response = session.get("http://ratings/", timeout=TIMEOUT_S)
        if not response.ok:
            raise task.retry(countdown=0)
        return hop("mailer", response.text)

    app.worker_main(["worker", "--hostname", f"{os.getpid()}", *sys.argv[2:]])


def ratings() -> None:
    from aiohttp import web

    numbers = count()

    async def get(_: Any) -> Any:
        if next(numbers) % 20 == 0:
            print("Rejecting a request.", flush=True)
            return web.Response(status=503)
        return web.Response(text=hop("ratings"))

    app = web.Application()
    app.router.add_get("/", get)
    web.run_app(waypost.aiohttp.registered(app, "ratings"), host="127.0.0.1", port=0)


if __name__ == "__main__":
    {"orders": orders, "mailer": mailer, "ratings": ratings}[sys.argv[1]]()
