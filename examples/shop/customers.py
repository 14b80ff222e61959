"""Simulated customers place orders at the storefront, and count the orders that fail."""

import random
import sys
import time
from uuid import uuid4

import httpx

PAUSE_S = 0.04
"""Ten to twenty orders per second let a rollout decide quickly, and use little CPU."""
REPORT_S = 5
"""Often enough to see the effect of a command, without hiding the other programs' output."""


def main() -> None:
    placed = failed = 0
    report_at = 0.0
    with httpx.Client(base_url="http://storefront.waypost", timeout=10) as client:
        while True:
            order = {"product": random.randint(1, 3), "quantity": random.randint(1, 4)}
            try:
                client.put(f"/orders/{uuid4()}", json=order).raise_for_status()
                placed += 1
            except httpx.HTTPError as error:
                print(f"An order failed: {error!r}", file=sys.stderr)
                failed += 1
            if time.monotonic() >= report_at:
                print(f"Orders: {placed} placed, {failed} failed")
                report_at = time.monotonic() + REPORT_S
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
