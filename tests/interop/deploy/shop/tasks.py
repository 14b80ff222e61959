from celery import Celery
from shop import status_for

app = Celery("shop", broker="memory://")  # $CELERY_BROKER_URL takes precedence.


@app.task(name="buy")
def buy(order: str) -> None:
    status_for(order.encode())
