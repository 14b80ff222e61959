"""The storefront (FastAPI) takes orders. It calls the catalog and the payments service by name."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import UUID

import grpc
import httpx
import payments
import receipts
from fastapi import FastAPI, HTTPException
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, PositiveInt
from release import INSTANCE, VERSION

import waypost


class Order(BaseModel):
    product: int
    quantity: PositiveInt


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # A charge is identified by its order, so Waypost may retry it on another instance.
    balancer = waypost.Balancer(idempotent=["/shop.Payments/Charge"])
    async with (
        httpx.AsyncClient(transport=waypost.httpx.AsyncTransport()) as app.state.http,
        waypost.grpc.aio.channel("payments", balancer) as channel,
    ):
        app.state.charge = channel.unary_unary(
            "/shop.Payments/Charge", payments.encode, payments.decode
        )
        yield


app = FastAPI(lifespan=lifespan)
# A gateway learns of a drain only at its next poll, so the server lingers.
waypost.asgi.registered(app, "storefront", id=INSTANCE, version=VERSION, linger=3)


@app.put("/orders/{order_id}")
async def place_order(order_id: UUID, order: Order) -> dict[str, str | int]:
    if VERSION == "2.0" and random.random() < 0.3:  # This is the bug of the gateway tutorial.
        raise HTTPException(500, "The basket is lost.")

    response = await app.state.http.get(f"http://catalog/products/{order.product}")
    if response.status_code == 404:
        raise HTTPException(404, "The product does not exist.")
    cents = response.raise_for_status().json()["cents"] * order.quantity

    try:
        payment = await app.state.charge({"order": str(order_id), "cents": cents}, timeout=5)
    except grpc.aio.AioRpcError as error:
        raise HTTPException(502, f"The payment failed: {error.details()}") from error

    await run_in_threadpool(receipts.send.delay, str(order_id), order.product, cents)
    return {"payment": payment["id"], "cents": cents}
