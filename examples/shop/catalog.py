"""The catalog (Django) serves the products."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import Http404, HttpRequest, JsonResponse
from django.urls import path

PRODUCTS = {
    1: {"name": "Green tea", "cents": 450},
    2: {"name": "Teapot", "cents": 2900},
    3: {"name": "Cup", "cents": 800},
}


def product(_request: HttpRequest, product_id: int) -> JsonResponse:
    if product_id not in PRODUCTS:
        raise Http404
    return JsonResponse(PRODUCTS[product_id])


urlpatterns = [path("products/<int:product_id>", product)]

# Calls and health checks send one of these names in the Host header.
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["catalog", "catalog.waypost", "127.0.0.1"])
app = get_wsgi_application()
