"""A fake for name lookups."""

import socket
import threading
from typing import Any


class NameServer:
    """A fake for libc's resolver. Names that start with "slow" block until ``unblock`` is set."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.unblock = threading.Event()
        self.error = 0
        self.address = "127.0.0.1"

    def getaddrinfo(self, host: str, port: object, **_: object) -> list[Any]:
        self.requests.append(host)
        if host.startswith("slow"):
            self.unblock.wait()
        if host.endswith("missing"):
            raise socket.gaierror(-2, "Name or service not known")
        if self.error:
            raise socket.gaierror(self.error, "Lookup failed")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.address, port))] * 2
