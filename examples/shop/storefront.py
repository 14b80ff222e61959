"""The storefront (FastAPI) takes orders. It calls the other services by name."""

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


class Order(BaseModel):
    product: int
    quantity: PositiveInt


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with (
        httpx.AsyncClient() as app.state.http,
        grpc.aio.insecure_channel("payments.waypost") as channel,
    ):
        app.state.payments = payments.services.PaymentsStub(channel)
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/orders/{order_id}")
async def place_order(order_id: UUID, order: Order) -> dict[str, str | int]:
    response = await app.state.http.get(f"http://catalog.waypost/products/{order.product}")
    if response.status_code == 404:
        raise HTTPException(404, "The product does not exist.")
    cents = response.raise_for_status().json()["cents"] * order.quantity
    quote = await app.state.http.get("http://shipping.waypost/quote", params=order.model_dump())
    cents += quote.raise_for_status().json()["cents"]

    charge = payments.messages.ChargeRequest(order=str(order_id), cents=cents)
    try:
        payment = await app.state.payments.Charge(charge, timeout=5)
    except grpc.aio.AioRpcError as error:
        raise HTTPException(502, f"The payment failed: {error.details()}") from error

    await run_in_threadpool(receipts.send.delay, str(order_id), order.product, cents)
    return {"payment": payment.id, "cents": cents}
