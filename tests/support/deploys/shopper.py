"""Call ``orders`` 20 times per second, and print each result."""

import json
import time

import httpx2

import waypost

INTERVAL_S = 1 / 20


def main() -> None:
    with httpx2.Client(transport=waypost.httpx2.Transport(), timeout=30) as client:
        while True:
            try:
                # The transport would retry a GET at another instance, which hides a failure.
                response = client.post("http://orders/")
                result = [response.status_code, *response.json()]
            except httpx2.HTTPError as error:
                result = [0, repr(error), 0]
            print(json.dumps(result), flush=True)
            time.sleep(-time.monotonic() % INTERVAL_S)


if __name__ == "__main__":
    main()
