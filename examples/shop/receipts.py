"""The receipts worker (Celery) writes a receipt for each order. It calls the catalog by name."""

from functools import cache
from pathlib import Path

import httpx
from celery import Celery

DATA = Path(__file__).resolve().with_name(".run")
DATA.mkdir(exist_ok=True)

# A SQLite file is the broker, so that the example needs neither Redis nor RabbitMQ. Celery's
# filesystem broker would not do, because its worker can read a message that is not yet written.
app = Celery("receipts", broker=f"sqla+sqlite:///{DATA}/broker.db")
app.conf.worker_enable_remote_control = False  # This broker cannot broadcast.


@cache
def http() -> httpx.Client:
    return httpx.Client()


@app.task(autoretry_for=[httpx.HTTPError], retry_backoff=True)
def send(order_id: str, product_id: int, cents: int) -> None:
    response = http().get(f"http://catalog.waypost/products/{product_id}")
    product = response.raise_for_status().json()
    with (DATA / "receipts.txt").open("a") as file:
        print(f"Receipt for order {order_id}: {product['name']}, ${cents / 100:.2f}", file=file)
