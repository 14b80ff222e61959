"""A consumer that calls every service by name. Usage: ``python_consumer CALL_LOG``.

It uses httpx with Waypost's transport, and a proxyless gRPC client that gets xDS from the agent.
"""

import logging
import sys
from functools import partial
from pathlib import Path

import grpc
import httpx

import waypost
from tests.system.deployment.calls import (
    PYTHON_CLIENTS,
    SERVICES,
    SLOW_S,
    TIMEOUT_S,
    Target,
    call_forever,
)


def _call_by_grpc(channel: grpc.Channel) -> tuple[int, str]:
    try:
        return 200, channel.unary_unary("/test.Echo/Who")(b"", timeout=SLOW_S).decode()
    except grpc.RpcError as error:
        if error.details().isdigit():
            return 500, error.details()
        raise ConnectionError(f"{error.code().name}: {error.details()}") from None


def main(call_log: str) -> None:
    http = httpx.Client(transport=waypost.httpx.Transport(), timeout=TIMEOUT_S)

    def send(method: str, service: str) -> tuple[int, str]:
        response = http.request(method, f"http://{service}/")
        return response.status_code, response.text

    targets = [
        Target(client, service, partial(send, client.upper(), service))
        for client in PYTHON_CLIENTS
        for service in SERVICES
    ]
    for service in SERVICES:
        channel = grpc.insecure_channel(f"xds:///{service}")
        targets.append(Target("grpc", service, partial(_call_by_grpc, channel)))
    call_forever(targets, Path(call_log))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    logging.getLogger("waypost").setLevel(logging.INFO)
    main(*sys.argv[1:])
