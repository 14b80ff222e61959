"""Print the baggage that each client sends while OpenTelemetry's instrumentation is active."""

import asyncio
import json
from contextlib import nullcontext
from typing import Any

import grpc
from celery import Celery, signals
from opentelemetry import baggage, context, trace
from opentelemetry.instrumentation.aiohttp_client import AioHttpClientInstrumentor
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient, GrpcInstrumentorClient
from opentelemetry.instrumentation.httpx import HTTPX2ClientInstrumentor, HTTPXClientInstrumentor
from opentelemetry.instrumentation.requests import RequestsInstrumentor
from opentelemetry.instrumentation.urllib3 import URLLib3Instrumentor
from opentelemetry.sdk.trace import TracerProvider

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas

INSTRUMENTORS = (
    AioHttpClientInstrumentor,
    CeleryInstrumentor,
    GrpcAioInstrumentorClient,
    GrpcInstrumentorClient,
    HTTPXClientInstrumentor,
    HTTPX2ClientInstrumentor,
    RequestsInstrumentor,
    URLLib3Instrumentor,
)


async def echo_baggage(_: bytes, call: Any) -> bytes:
    return ",".join(value for key, value in call.invocation_metadata() if key == "baggage").encode()


def mail() -> None:
    return


async def sent_by(name: str, http_port: int, grpc_port: int) -> str:
    registry = f"static:web=127.0.0.1:{http_port},rpc=127.0.0.1:{grpc_port}"
    balancer = waypost.Balancer(registry)
    if name == "grpc":
        with waypost.grpc.channel("rpc", balancer) as channel:
            return (await asyncio.to_thread(channel.unary_unary("/t.T/Get"), b"")).decode()
    if name == "grpc aio":
        async with waypost.grpc.aio.channel("rpc", balancer) as channel:
            return (await channel.unary_unary("/t.T/Get")(b"")).decode()
    if name == "celery":
        app = waypost.celery.sends_to(Celery(broker="memory://"), "web", registry=registry)
        sent: list[str] = []

        def note(headers: dict[str, str], **_: Any) -> None:
            sent.append(headers["baggage"])

        signals.after_task_publish.connect(note)
        app.task(shared=False)(mail).delay()
        return sent[0]
    async with caller(name, balancer) as call:
        lines = (await call("GET", "http://web/")).text.splitlines()
    return ",".join(line.partition(": ")[2] for line in lines if line.startswith("baggage"))


async def main() -> None:
    trace.set_tracer_provider(TracerProvider())
    for instrumentor in INSTRUMENTORS:
        instrumentor().instrument(raise_exception_on_conflict=True)
    methods = {"Get": grpc.unary_unary_rpc_method_handler(echo_baggage)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("t.T", methods)])
    grpc_port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with replicas(count=1) as web:
        for traced, block in (("", "a"), ("b", None), ("b", "a"), ("b", "")):
            entries = baggage.set_baggage("user", "7")
            entries = baggage.set_baggage("waypost-lane", traced, entries) if traced else entries
            token = context.attach(entries)
            for name in (*CALLERS, "grpc", "grpc aio", "celery"):
                with nullcontext() if block is None else waypost.lane(block):
                    sent = await sent_by(name, web.ports[0], grpc_port)
                print(json.dumps([name, traced if block is None else block, sent]))
            context.detach(token)
    await server.stop(0)


asyncio.run(main())
