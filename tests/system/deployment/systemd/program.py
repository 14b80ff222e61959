"""Every program of the shop, and its customer. The first argument chooses one.

A response lists the release of each service that it has passed. ``web`` of release N needs the
route /N, which ``api`` has only from release N on.
"""

import http.client
import os
import sys
import time
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROLE, RELEASE, FAULT = sys.argv[1], Path.cwd().name, os.environ.get("FAULT")
PAUSE_S = 0.04
"""Gives a canary the 50 calls for a verdict within seconds, and leaves the CPU to the deploy."""


def post(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, b"order", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, " ".join(error.read().decode().split())
    except (OSError, http.client.HTTPException) as error:
        return 502, repr(error)


def append(folder: str, name: str) -> int:
    """Add the release to a file, and return the number of its lines."""
    with (path := Path(os.environ[folder], name)).open("a") as file:
        print(RELEASE, file=file)
    return len(path.read_text().split())


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(200, "")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if FAULT == "errors":
            self.respond(500, "faulty")
        elif ROLE in ("db", "store"):
            self.respond(200, str(append("STATE_DIRECTORY", "rows")))
        elif ROLE == "api":
            self.respond(200 if int(self.path[1:]) <= int(RELEASE[1:]) else 404, "")
        else:
            self.respond(*post(f"{os.environ['NEXT']}/{RELEASE[1:]}"))

    def respond(self, status: int, text: str) -> None:
        body = f"{ROLE}={RELEASE} {text}".strip().encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def main() -> None:
    if ROLE == "customer":
        for _ in range(int(sys.argv[3])):
            print(*post(sys.argv[2]), flush=True)
            time.sleep(PAUSE_S)
        return
    append("CACHE_DIRECTORY", "starts")
    if FAULT == "crash" or Path(f"/srv/broken-{ROLE}").exists():
        sys.exit(f"{ROLE} is broken.")
    if "PORT" in os.environ:
        host = "0.0.0.0" if ROLE in ("gateway", "db") else "127.0.0.1"
        ThreadingHTTPServer((host, int(os.environ["PORT"])), Handler).serve_forever()
    while ROLE == "mail" or (ROLE == "migrate" and Path("/srv/slow-migration").exists()):
        time.sleep(0.2)


if __name__ == "__main__":
    main()
