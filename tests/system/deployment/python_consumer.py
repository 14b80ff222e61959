"""A consumer that calls every service by name with httpx. Usage: ``python_consumer CALL_LOG``."""

import logging
import sys
from functools import partial
from pathlib import Path

import httpx

import waypost
from tests.system.deployment.calls import PYTHON_CLIENTS, SERVICES, TIMEOUT_S, Target, call_forever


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
    call_forever(targets, Path(call_log))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    logging.getLogger("waypost").setLevel(logging.INFO)
    main(*sys.argv[1:])
