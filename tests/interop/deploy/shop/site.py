"""A Django app, which has no ASGI lifespan, in a process that opens another port first."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

import waypost

metrics = HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler)
threading.Thread(target=metrics.serve_forever, daemon=True).start()
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["orders"])
urlpatterns = [path("", lambda _: HttpResponse("django"))]
app = waypost.asgi.registered(get_asgi_application(), "orders")
