"""A Flask app that calls its own service and, like Django, rejects a running event loop."""

import requests
from django.utils.asyncio import async_unsafe
from flask import Flask

import waypost

app = waypost.wsgi.registered(Flask("shop"), "orders")
session = requests.Session()
session.mount("http://", waypost.requests.Adapter())


@app.get("/")
def outer() -> str:
    return session.get("http://orders/inner").text


@app.get("/inner")
@async_unsafe
def inner() -> str:
    return "no loop"
