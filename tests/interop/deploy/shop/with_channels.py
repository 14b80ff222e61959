import os

from channels.routing import ProtocolTypeRouter
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path
from shop import status_for

import waypost

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["orders"])
urlpatterns = [path("", lambda request: HttpResponse(os.getpid(), status=status_for(request.body)))]
app = waypost.asgi.registered(ProtocolTypeRouter({"http": get_asgi_application()}), "orders")
