"""A Django project in one module: its settings, its URLs and its WSGI application."""

import os

from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path
from shop import status_for

import waypost

SECRET_KEY = "shop"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = __name__
WSGI_APPLICATION = f"{__name__}.app"


def respond(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(os.getpid()), status=status_for(request.body))


urlpatterns = [path("", respond)]


def __getattr__(name: str) -> object:
    """Create the application on first use, because Django must load these settings first."""
    if name != "app":
        raise AttributeError(name)
    return waypost.wsgi.registered(get_wsgi_application(), "orders")
