"""The demo provider, which registers itself and responds to every call with its name.

    python -m examples.apis.provider API ADDRESS SERVICE NAME TTL

The provider serves gRPC and prints one JSON line after registering. It exits when its
standard input closes, so it never outlives the demo. Writing ``critical`` or ``passing`` to its
standard input changes the health that it reports.
"""

import asyncio
import importlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

import waypost
from examples.apis.clients import EUREKA_S, WHO, own_stdout
from waypost._base.net.host_port import split_host_port

HOST: Final = "127.0.0.1"
REPORT_EVERY_S: Final = 1.0
"""How often to update the Consul TTL check.

The interval is much shorter than the TTL that the demo uses.
"""
Report = Callable[[str], None]
"""A function that reports the provider's health to the registry."""


def serve_grpc(name: bytes) -> int:
    """Start a gRPC server in the background and return its port."""
    library: Any = importlib.import_module("grpc")

    def respond(_request: bytes, _context: object) -> bytes:
        return name

    service, _, method = WHO.strip("/").partition("/")
    handler = library.unary_unary_rpc_method_handler(respond)
    server = library.server(ThreadPoolExecutor(2))
    server.add_generic_rpc_handlers(
        (library.method_handlers_generic_handler(service, {method: handler}),)
    )
    port: int = server.add_insecure_port(f"{HOST}:0")
    server.start()
    # This thread keeps a reference to the server, so that the server is not garbage-collected.
    threading.Thread(target=server.wait_for_termination, daemon=True).start()
    return port


@contextmanager
def native(address: str, service: str, name: str, port: int, ttl_s: int) -> Generator[Report]:
    """Register the provider with Waypost's own client library."""
    with (
        waypost.connect(address, cache_dir=None) as registry,
        registry.register(service, id=name, host=HOST, port=port, ttl=ttl_s) as registration,
    ):
        yield registration.set_health  # type: ignore[misc]


@contextmanager
def consul(address: str, service: str, name: str, port: int, ttl_s: int) -> Generator[Report]:
    """Register the provider with py-consul, and update its TTL check from a background thread."""
    library: Any = importlib.import_module("consul")
    client = library.Consul(*split_host_port(address))
    check, check_id = library.Check.ttl(f"{ttl_s}s"), f"service:{name}"
    client.agent.service.register(service, service_id=name, address=HOST, port=port, check=check)
    lock, last = threading.Lock(), "passing"

    def report(health: str) -> None:
        nonlocal last
        with lock:
            last = health
            agent = client.agent.check
            send = agent.ttl_pass if health == "passing" else agent.ttl_fail
            send(check_id, notes=f"The provider reported {health}.")

    def repeat() -> None:
        while True:
            report(last)
            time.sleep(REPORT_EVERY_S)

    report(last)
    threading.Thread(target=repeat, daemon=True).start()
    yield report


@contextmanager
def eureka(address: str, service: str, name: str, port: int, ttl_s: int) -> Generator[Report]:
    """Register the provider with py-eureka-client, which renews the lease in the background."""
    library: Any = importlib.import_module("py_eureka_client.eureka_client")
    client = library.EurekaClient(
        eureka_server=f"http://{address}/eureka",
        app_name=service,
        instance_id=name,
        instance_ip=HOST,
        instance_host=HOST,
        instance_port=port,
        renewal_interval_in_secs=EUREKA_S,
        duration_in_secs=ttl_s,
    )
    asyncio.run(client.start())
    yield lambda _: None


REGISTER: Final[dict[str, Callable[..., AbstractContextManager[Report]]]] = {
    each.__name__: each for each in (native, consul, eureka)
}


def main(api: str, address: str, service: str, name: str, ttl_s: str) -> None:
    """Start the provider's server, register it, and run until standard input closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C.
    send = own_stdout()
    port = serve_grpc(name.encode())
    began = time.monotonic()
    with REGISTER[api](address, service, name, port, int(ttl_s)) as report:
        send({"event": "registered", "id": name, "port": port, "began": began})
        for line in sys.stdin:
            report(line.strip())


if __name__ == "__main__":
    main(*sys.argv[1:])
