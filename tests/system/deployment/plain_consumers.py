"""The consumers without Waypost's library: Consul, DNS, a gateway's users and the control.

Usage: ``plain_consumers CALL_LOG SERVICE=HOST...``, where the pairs are the control's fixed list.
The gateway is called if ``$HAS_GATEWAY`` is not empty.
The Consul and DNS consumers look up the service for every call, and neither cache nor retry.
"""

import contextlib
import http.client
import json
import os
import random
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Final

from dnslib import QTYPE, RCODE, DNSRecord

from tests.system.deployment.calls import SERVICE_PORT, SERVICES, TIMEOUT_S, Target, call_forever

HTTP_PORT: Final = 8500
GATEWAY_PORT: Final = 8080
_DNS_PORT: Final = 8600


class LookupFailed(Exception):
    """The agent returned no address."""


def request(
    host: str, port: int, path: str, method: str = "GET", body: object = None, token: str = ""
) -> tuple[int, str]:
    """Send a request on a new connection, and return the status and the body of the response."""
    headers = {"authorization": f"Bearer {token}"} if token else {}
    headers |= {} if body is None else {"content-type": "application/json"}
    with contextlib.closing(http.client.HTTPConnection(host, port, TIMEOUT_S)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def consul_weights(service: str) -> dict[str, int]:
    """Return the weight of each address that the local agent lists as passing."""
    try:
        status, text = request("127.0.0.1", HTTP_PORT, f"/v1/health/service/{service}?passing")
    except (OSError, http.client.HTTPException) as error:
        raise LookupFailed(repr(error)) from None
    if status != 200 or not (entries := json.loads(text)):
        raise LookupFailed(f"status {status} with {text.strip()}")
    return {
        each["Service"]["Address"] or each["Node"]["Address"]: each["Service"]["Weights"]["Passing"]
        for each in entries
    }


def dns_addresses(service: str) -> list[str]:
    """Return the addresses in the local agent's answer, in their order."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(TIMEOUT_S)
        try:
            udp.connect(("127.0.0.1", _DNS_PORT))
            udp.send(DNSRecord.question(f"{service}.service.consul").pack())
            reply = DNSRecord.parse(udp.recv(4096))
        except OSError as error:
            raise LookupFailed(repr(error)) from None
    if not (addresses := [str(record.rdata) for record in reply.rr if record.rtype == QTYPE.A]):
        raise LookupFailed(f"{RCODE[reply.header.rcode]} without an address")
    return addresses


def _call(host: str) -> tuple[int, str]:
    return request(host, SERVICE_PORT, "/")


def _call_by_consul(service: str) -> tuple[int, str]:
    weights = consul_weights(service)
    return _call(random.choices(list(weights), list(weights.values()))[0])


def _call_by_dns(service: str) -> tuple[int, str]:
    return _call(dns_addresses(service)[0])


def call_by_gateway(service: str) -> tuple[int, str]:
    """Call a service through the local gateway. Return the status, and the version or ""."""
    status, body = request("127.0.0.1", GATEWAY_PORT, f"/{service}")
    return status, body if body.isdigit() else ""


def main(call_log: str, *fixed_list: str) -> None:
    targets = [Target("consul", name, partial(_call_by_consul, name)) for name in SERVICES]
    targets += [Target("dns", name, partial(_call_by_dns, name)) for name in SERVICES]
    if os.environ["HAS_GATEWAY"]:
        targets += [Target("traefik", name, partial(call_by_gateway, name)) for name in SERVICES]
    for service, host in (pair.split("=") for pair in fixed_list):
        targets.append(Target("control", service, partial(_call, host), host))
    call_forever(targets, Path(call_log))


if __name__ == "__main__":
    main(*sys.argv[1:])
