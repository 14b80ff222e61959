"""A real browser cannot use the proxy from another site's page."""

import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.browser import launched
from waypost import Balancer
from waypost._apps.proxy.outbound.upstreams import open_fixed
from waypost._apps.proxy.server import Proxy

HOSTS = "127.0.0.1", "localhost", "localhost.", "a.localhost", "[::ffff:127.0.0.1]", "site.test"
REQUESTS = """([hosts, port]) => Promise.allSettled(hosts.flatMap(host => [
    Object.assign(new Image(), { src: `//${host}:${port}/image` }).decode(),
    fetch(`//${host}:${port}/get`, { mode: "no-cors" }),
    fetch(`//${host}:${port}/post`, { mode: "no-cors", method: "POST" }),
]))"""


def test_page_of_another_site_reaches_no_instance() -> None:
    received: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path not in ("/", "/favicon.ico"):
                received.append(self.headers["Host"])
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

        do_POST = do_GET  # noqa: N815

    with ExitStack() as stack:
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        upstream, port = open_fixed("orders:0"), server.server_port
        stack.enter_context(Proxy([upstream], Balancer(f"static:orders=127.0.0.1:{port}")))
        browser = stack.enter_context(launched("--host-resolver-rules=MAP site.test 127.0.0.1"))
        (page := browser.new_page()).goto(f"http://site.test:{port}/")

        page.evaluate(REQUESTS, [HOSTS, upstream.address.rpartition(":")[2]])
        assert received == []
        page.evaluate(REQUESTS, [HOSTS, port])  # Without the proxy, all of them arrive.
        assert len(received) == 3 * len(HOSTS)
