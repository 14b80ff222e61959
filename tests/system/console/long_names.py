"""Data with long names for every page of the console, beside short names that must stay whole."""

import httpx2

from tests.support.browser import VIEWS

SERVICE = "payments-platform-eu/settlement-reconciliation-gateway-internal"
IDS = [f"settlement-reconciliation-gateway-7d9f8b6c5d-x{number}k2p" for number in range(3)]
VERSIONS = "2027.01.05-rc.1-g1a2b3c4d5e6f", "2027.01.06-rc.2-g6f5e4d3c2b1a"
LONG_VIEWS = (
    *VIEWS,
    f"service?service={SERVICE}",
    f"instance?service={SERVICE}&id={IDS[0]}",
    f"dependencies?service={SERVICE}",
    "search?text=re",
)


def add_long_names(url: str) -> None:
    """Write instances, a split, calls and keys to the node whose console is at ``url``."""

    def send(method: str, path: str, **body: object) -> None:
        headers = {"X-Waypost-Key": "open"}
        httpx2.request(
            method, f"{url}api/v1/{path}", json=body, headers=headers, timeout=60
        ).raise_for_status()

    for number, instance_id in enumerate([*IDS, "i" * 128, "web-1"]):
        send(
            "PUT",
            f"services/{SERVICE}/instances/{instance_id}",
            host="127.0.0.1",
            port=number + 1,
            ttl=0,
            version=VERSIONS[number % 2],
            zone="europe-west4-b",
            tags=["team-payments-platform-settlement", "blue"],
            meta={"image": f"registry.invalid/payments/gateway@sha256:{'0a1b' * 16}"},
            **({"health": "critical", "why": "w" * 300} if number == 3 else {}),
        )
    for name in "recommendationservice", "order-history-reader":
        send("PUT", f"services/{name}/instances/{name}", host="127.0.0.1", port=9, ttl=0)
    send("PUT", f"splits/{SERVICE}", shares=dict(zip(VERSIONS, (90, 10), strict=True)))
    attempts = [
        {"service": SERVICE, "address": "127.0.0.1:1", "status": status, "latency_ms": 1234}
        | {"count": count}
        for status, count in ((200, 123_456), (503, 900))
    ]
    send("POST", "reports", attempts=attempts, consumer="public-ingress-gateway-europe-west4")
    for key, value in ("flag", "on"), ("log-level", "v" * 900), (f"config/{'k' * 200}", "1"):
        send("POST", "keys", key=key, value=value, revision=0)
