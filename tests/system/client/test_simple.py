"""Tests for the simple API with a provider and a consumer in separate processes."""

import os
import sys

from tests.support.ports import free_port
from tests.support.processes import Process, run_process
from waypost import ServiceRegistry

PROVIDER = """
import sys, threading, http.server
from waypost import ServiceProvider, ServiceRegistry

class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"three orders")
    def log_message(self, *_): pass

server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Hello)
threading.Thread(target=server.serve_forever, daemon=True).start()

registry = ServiceRegistry()
ServiceProvider("orders", f"http://127.0.0.1:{server.server_port}", registry).start()
print("started", flush=True)
threading.Event().wait()
"""
CONSUMER = """
from waypost import ServiceConsumer, ServiceRegistry

registry = ServiceRegistry()
consumer = ServiceConsumer(registry)
url = consumer.get_service_url("orders")
print(consumer.call_service(url).text)
"""


def test_consumer_calls_a_provider_in_another_process() -> None:
    with ServiceRegistry(embedded=True) as registry:
        environment = os.environ | {"WAYPOST": registry.address}
        with Process(
            [sys.executable, "-c", PROVIDER, str(free_port())], env=environment
        ) as provider:
            assert provider.read_line() == "started"

            called = run_process([sys.executable, "-c", CONSUMER], env=environment)
            assert (called.code, called.out) == (0, "three orders\n")

            watch = registry._client.watch("orders")
            assert next(watch).kind == "up"
        next(change for change in watch if change.record.suspect or change.kind == "down")
        failed = run_process([sys.executable, "-c", CONSUMER], env=environment)

    # The consumer still tries the suspect instance until its grace period ends.
    assert "ConnectError" in failed.err or "NoInstance" in failed.err
