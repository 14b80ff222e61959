"""The guide's Caddy and nginx serve Django over HTTPS, with mutual TLS behind them."""

import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from socket import create_connection

import httpx2
import pytest
from websockets.sync.client import connect

from tests.interop.gateways.setups import PAGE, file_of, nginx_config
from tests.support.downloads import installed
from tests.support.processes import Process
from tests.support.secured_machine import HOST, SecuredMachine, secured_machine
from tests.support.waiting import poll_until

pytestmark = [
    pytest.mark.outside_gate("It runs Django behind each gateway, and the gate has its recipe."),
    pytest.mark.timeout(400),
]
NAME, USER = "shop.example.com", "127.0.0.9"
UVICORN, GUNICORN = "uvicorn app:app --port $PORT", "gunicorn app:wsgi --bind 127.0.0.1:$PORT"
TRUST = 'env = { FORWARDED_ALLOW_IPS = "*" }'
SELF_SIGN = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop"
    f" -addext subjectAltName=DNS:{NAME} -keyout privkey.pem -out fullchain.pem"
)
APP = """
import os
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.middleware.csrf import get_token
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    ALLOWED_HOSTS=["shop.example.com"],
    MIDDLEWARE=["django.middleware.csrf.CsrfViewMiddleware"],
    SECURE_PROXY_SSL_HEADER=eval(os.environ.get("SSL_HEADER", "None")),
)

def view(request):
    return JsonResponse({
        "url": request.build_absolute_uri(),
        "peer": request.META["REMOTE_ADDR"],
        "forwarded": request.headers["X-Forwarded-For"],
        "csrf": get_token(request),
    })

urlpatterns = [path("", view)]
wsgi, asgi = get_wsgi_application(), get_asgi_application()

async def app(scope, receive, send):
    if scope["type"] != "websocket":
        return await asgi(scope, receive, send)
    await receive()
    await send({"type": "websocket.accept"})
    await send({"type": "websocket.send", "text": scope["scheme"] + (await receive())["text"]})
    await receive()
"""


class Site:
    """The programs of the guide's file, and a user who forges the gateway's headers."""

    def __init__(self, machine: SecuredMachine) -> None:
        self.machine = machine
        machine.write({"app.py": APP, "services.toml": file_of("services.toml", {})})
        machine.run("waypost apply services.toml")
        machine.run("for n in orders gateway; do waypost rotate $n --output $n.token; done")
        self.tls = ssl.create_default_context()

    def start_caddy(self) -> None:
        installed("caddy", "caddy")
        changes = {
            "admin off": "admin off\nskip_install_trust",
            "reverse_proxy": "tls internal\nreverse_proxy",
        }
        self.machine.write({"Caddyfile": file_of("Caddyfile", changes)})
        caddy = self.machine.start(
            "waypost run --file services.toml gateway", WAYPOST="@gateway.token"
        )
        caddy.wait_for_stderr("certificate obtained successfully")
        self.tls.load_verify_locations(
            self.machine.folder / ".waypost/gateway/caddy/pki/authorities/local/root.crt"
        )

    def start_nginx(self) -> None:
        allow, proxy = re.findall(r"(?m)^(waypost allow .*)\n(waypost proxy .*)", PAGE)[0]
        self.machine.run(f"{allow}; {SELF_SIGN}")
        self.machine.start(proxy)
        config = file_of("orders.conf", {f"/etc/letsencrypt/live/{NAME}/": ""})
        self.machine.write({"nginx.conf": nginx_config(f"access_log off; {config}")})
        self.machine.start(f"{installed('nginx', 'nginx-light')} -e stderr -p . -c nginx.conf")
        self.tls.load_verify_locations(self.machine.folder / "fullchain.pem")

    def start_orders(self, command: str, trust: str = TRUST, **env: str) -> Process:
        text = file_of("services.toml", {UVICORN: command, TRUST: trust})
        self.machine.write({"orders.toml": text})
        orders = self.machine.start(
            "waypost run --file orders.toml orders", WAYPOST="@orders.token", **env
        )
        self.machine.callback(orders.stop)
        orders.expect(lambda: self.status() == 200, "it is reachable through the gateway")
        return orders

    def request(self, method: str = "GET", **headers: str) -> httpx2.Response:
        headers |= {"Host": NAME, "X-Forwarded-For": "127.6.6.6", "X-Forwarded-Proto": "http"}
        transport = httpx2.HTTPTransport(verify=self.tls, local_address=USER)
        with httpx2.Client(transport=transport, timeout=30, headers=headers) as client:
            return client.request(method, f"https://{HOST}/", extensions={"sni_hostname": NAME})

    def status(self) -> int | None:
        try:
            return self.request().status_code
        except httpx2.TransportError:
            return None

    def submit_form(self) -> int:
        page = self.request()
        headers = {
            "Origin": f"https://{NAME}",
            "Cookie": f"csrftoken={page.cookies['csrftoken']}",
            "X-CSRFToken": page.json()["csrf"],
        }
        return self.request("POST", **headers).status_code


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with secured_machine(tmp_path) as machine:
        yield Site(machine)


@pytest.mark.parametrize("gateway", ["caddy", "nginx"])
def test_gateway_passes_on_the_scheme_the_user_and_websockets(site: Site, gateway: str) -> None:
    if gateway == "caddy":
        site.start_caddy()
    else:
        site.start_nginx()
    poll_until(lambda: site.status() == 503, lambda: f"the status is 503, not {site.status()}")
    assert "orders" not in site.request().text
    assert "proxy-status" not in site.request().headers

    site.start_orders(UVICORN)

    seen = site.request().json()
    assert (seen["url"], seen["peer"]) == (f"https://{NAME}/", USER)
    assert site.submit_form() == 200
    assert site.request(Origin="https://other.example.com").status_code == 403
    plain = httpx2.get(f"http://{HOST}/cart?a=1", headers={"Host": NAME}, timeout=30)
    assert plain.headers["location"] == f"https://{NAME}/cart?a=1"
    with connect(f"wss://{NAME}/", sock=create_connection((HOST, 443)), ssl=site.tls) as socket:
        socket.send(" works")
        assert socket.recv(30) == "wss works"


def test_gunicorn_applies_only_the_scheme(site: Site) -> None:
    site.start_caddy()
    site.start_orders(GUNICORN)

    seen = site.request().json()
    assert (seen["url"], seen["peer"], seen["forwarded"]) == (f"https://{NAME}/", HOST, USER)
    assert site.submit_form() == 200


@pytest.mark.parametrize("command", [UVICORN, GUNICORN], ids=["uvicorn", "gunicorn"])
def test_server_ignores_the_headers_by_default(site: Site, command: str) -> None:
    site.start_caddy()
    site.start_orders(command, trust="")

    assert site.request().json()["url"] == f"http://{NAME}/"
    assert site.submit_form() == 403


def test_django_can_read_the_scheme_itself(site: Site) -> None:
    (setting,) = re.findall(r"`SECURE_PROXY_SSL_HEADER = (.*?)`", PAGE)
    site.start_caddy()
    site.start_orders(GUNICORN, trust="", SSL_HEADER=setting)

    assert site.request().json()["url"] == f"https://{NAME}/"
    assert site.submit_form() == 200
