"""The consumers of ``make demo-apis``, one for each API.

    python -m examples.apis.clients CLIENT ADDRESS SERVICE

Each consumer runs as a separate process and exits when its standard input closes. It prints a JSON
line whenever the set of instances that it would call changes. Instances are identified by
``host:port`` or by name.

Only the native consumer uses Waypost's client. The others use unmodified libraries from PyPI,
configured with short refresh intervals.
"""

import asyncio
import contextlib
import importlib
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

import waypost
from waypost._base.net.host_port import join_host_port, split_host_port

LOOK_EVERY_S: Final = 0.005
"""How often to read a client's cached instance list.

This interval is included in the delays that the demo measures, so it is kept short.
"""
POLL_INTERVAL_S: Final = 0.1
"""The polling interval for APIs without change notifications.

If you change this value, also update the ``APIS`` table in ``scenario``.
"""
EUREKA_S: Final = 1
"""The Eureka client's refresh interval in seconds.

py-eureka-client accepts only whole seconds, so one second is the shortest possible interval.
"""
CALL_EVERY_S: Final = 0.005
"""The pause between gRPC calls.

The demo can detect a routing change only by making calls, so the pause is short.
"""
CALLS: Final = 12
"""The number of recent gRPC calls from which the demo infers which instances receive traffic.

With three instances and round-robin balancing, twelve calls reach each instance four times.
"""
TIMEOUT_S: Final = 5.0
"""The request timeout.

The timeout is long so that requests do not fail merely because the machine is busy.
"""
WHO: Final = "/demo.Who/Name"

Sees = Iterator[set[str]]


def native(address: str, service: str) -> Sees:
    """Watch the service with Waypost's own client."""
    with waypost.connect(address, cache_dir=None) as registry:
        view = registry.service(service)
        while True:
            yield {join_host_port(each.host, each.port) for each in view.instances}
            time.sleep(LOOK_EVERY_S)


def http(address: str, service: str) -> Sees:
    """Poll the HTTP API."""
    for response in _got(f"http://{address}/api/v1/services/{service}"):
        yield {join_host_port(each["host"], each["port"]) for each in response.get("instances", ())}


def http_sd(address: str, service: str) -> Sees:
    """Poll the Prometheus HTTP service discovery endpoint."""
    for response in _got(f"http://{address}/prometheus/sd?service={service}&health=resolvable"):
        yield {target for group in response for target in group["targets"]}


def dns(address: str, service: str) -> Sees:
    """Poll the service's SRV and A records with dnspython."""
    resolving: Any = importlib.import_module("dns.resolver")
    nothing: Any = importlib.import_module("dns.exception").DNSException
    resolver = resolving.Resolver(configure=False)
    server, resolver.port = split_host_port(address)
    resolver.nameservers = [server]
    while True:
        found: set[str] = set()
        with contextlib.suppress(nothing):
            for record in resolver.resolve(f"{service}.service.waypost", "SRV"):
                for host in resolver.resolve(record.target, "A"):
                    found.add(join_host_port(host.address, record.port))
        yield found
        time.sleep(POLL_INTERVAL_S)


def consul(address: str, service: str) -> Sees:
    """Watch the service with py-consul, using blocking queries."""
    library: Any = importlib.import_module("consul")
    client = library.Consul(*split_host_port(address))
    index = None
    while True:
        index, found = client.health.service(service, passing=True, index=index, wait="10s")
        yield {
            join_host_port(each["Service"]["Address"], each["Service"]["Port"]) for each in found
        }


def eureka(address: str, service: str) -> Sees:
    """Poll the service with py-eureka-client, which refreshes its cache on every heartbeat."""
    library: Any = importlib.import_module("py_eureka_client.eureka_client")
    client = library.EurekaClient(
        eureka_server=f"http://{address}/eureka",
        should_register=False,
        renewal_interval_in_secs=EUREKA_S,
    )
    asyncio.run(client.start())
    while True:
        found = client.applications.get_application(service).up_instances
        yield {join_host_port(each.ipAddr, each.port.port) for each in found}
        time.sleep(LOOK_EVERY_S)


def nacos(address: str, service: str) -> Sees:
    """Subscribe to the service over gRPC with nacos-sdk-python."""
    library: Any = importlib.import_module("v2.nacos")
    home = tempfile.mkdtemp()
    config = library.ClientConfigBuilder().server_address(address).log_dir(home).cache_dir(home)
    updates: asyncio.Queue[list[Any]] = asyncio.Queue()
    request = library.SubscribeServiceParam(service_name=service, subscribe_callback=updates.put)
    with asyncio.Runner() as runner:
        naming = runner.run(library.NacosNamingService.create_naming_service(config.build()))
        runner.run(naming.subscribe(request))
        # Report the initial empty list here, because the SDK does not invoke the callback while the
        # service has no instances.
        yield set()
        while True:
            yield {
                join_host_port(each.ip, each.port)
                for each in runner.run(updates.get())
                if each.healthy
            }


def xds(address: str, service: str) -> Sees:
    """Call ``xds:///SERVICE`` repeatedly and yield the instances that responded recently."""
    from waypost._compat.xds.bootstrap import bootstrap_of

    os.environ["GRPC_XDS_BOOTSTRAP_CONFIG"] = json.dumps(bootstrap_of(address))
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    library: Any = importlib.import_module("grpc")
    responders: deque[str] = deque(maxlen=CALLS)
    with library.insecure_channel(f"xds:///{service}") as channel:
        call = channel.unary_unary(WHO)
        while True:
            try:
                responders.append(call(b"", timeout=TIMEOUT_S).decode())
            except library.RpcError:
                responders.append("")
            yield set(responders) - {""}
            time.sleep(CALL_EVERY_S)


CLIENTS: Final[dict[str, Callable[[str, str], Sees]]] = {
    each.__name__: each for each in (native, http, dns, consul, eureka, nacos, http_sd, xds)
}


def main(name: str, address: str, service: str) -> None:
    """Run the named client, and report changes to its instance list until standard input closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C.
    threading.Thread(target=_end_with_stdin, daemon=True).start()
    report = own_stdout()
    before: set[str] | None = None
    for sees in CLIENTS[name](address, service):
        if sees != before:
            report({"sees": sorted(sees)})
            before = sees


def own_stdout() -> Callable[[dict[str, Any]], None]:
    """Reserve stdout for JSON reports to the parent, and return a function that sends a report.

    All other output is redirected to stderr, so library logging cannot corrupt the reports.
    """
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)

    def report(what: dict[str, Any]) -> None:
        print(json.dumps(what), file=out, flush=True)

    return report


def _got(url: str) -> Iterator[Any]:
    import httpx2

    with httpx2.Client(timeout=TIMEOUT_S) as client:
        while True:
            response = client.get(url)
            yield response.json() if response.is_success else {}
            time.sleep(POLL_INTERVAL_S)


def _end_with_stdin() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
