"""The calls of the consumers: their schedule, and the log in which they are recorded.

All times are from ``time.monotonic``, which is the same in every process of a Linux machine.
"""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Literal, NamedTuple, NoReturn

import msgspec
from msgspec.structs import replace

Client = Literal["get", "post", "consul", "dns", "grpc", "traefik", "control"]
PYTHON_CLIENTS: Final[tuple[Client, ...]] = ("get", "post")
AGENT_CLIENTS: Final[tuple[Client, ...]] = ("consul", "dns")
FOLLOWERS: Final[tuple[Client, ...]] = ("grpc", "traefik")
"""The clients that keep the agent's last response, so that they survive its restart."""
CONSUMERS: Final = (*PYTHON_CLIENTS, *AGENT_CLIENTS, *FOLLOWERS)
SERVICES: Final = ("orders", "web", "billing")
"""A service of Python providers, one that is registered through agents, and one at another site."""
STABLE: Final = "1"
CANARY: Final = "2"
SERVICE_PORT: Final = 9000
"""The port of every provider, because a DNS address record has none."""
INTERVAL_S: Final = 1 / 3
"""The time between two calls of a client to a service. More calls would need too much CPU time."""
TIMEOUT_S: Final = 3.0
"""The timeout of every request. It is generous, because the machine may be busy."""
SLOW_S: Final = 2 * TIMEOUT_S
"""A call that takes longer has failed, even if it gets a response. It has time for one retry."""
REFUSED: Final = "ConnectionRefusedError"
UNFINISHED: Final = "no result"
_NEVER: Final = 1e18
"""The end of an unfinished call. JSON has no infinity."""
_THREADS_MAX: Final = 256
"""The limit of concurrent calls, which is enough even if every call uses up several timeouts."""


class Call(msgspec.Struct, frozen=True, omit_defaults=True):
    """One call, including any lookup and retries."""

    client: Client
    service: str
    began: float
    ended: float = _NEVER
    error: str = ""
    """The reason for the failure, or "" after a success."""
    version: str = ""
    """The version that responded, even with an error."""
    host: str = ""
    """The address that the control called."""


class Target(NamedTuple):
    """A call that a consumer repeats. ``send`` returns the HTTP status and the version."""

    client: Client
    service: str
    send: Callable[[], tuple[int, str]]
    host: str = ""


def call_forever(targets: Iterable[Target], path: Path) -> NoReturn:
    """Call all targets at each multiple of ``INTERVAL_S``, so that consumers call together.

    A call does not wait for earlier ones. It is logged when it begins and again when it ends, so a
    call that never returns is noticed too. The only output is the time at which the calls start.
    """
    targets = list(targets)
    with path.open("ab", buffering=0) as log, ThreadPoolExecutor(_THREADS_MAX) as threads:

        def record(target: Target) -> None:
            call = Call(target.client, target.service, time.monotonic(), host=target.host)
            log.write(msgspec.json.encode(replace(call, error=UNFINISHED)) + b"\n")
            try:
                status, version = target.send()
                error = "" if status == 200 else f"status {status}"
            except Exception as exception:
                version, error = "", _describe(exception)
            call = replace(call, ended=time.monotonic(), error=error, version=version)
            log.write(msgspec.json.encode(call) + b"\n")

        print(time.monotonic(), flush=True)
        while True:
            time.sleep(INTERVAL_S - time.monotonic() % INTERVAL_S)
            for target in targets:
                threads.submit(record, target)


def _describe(exception: Exception) -> str:
    if isinstance(exception, ConnectionRefusedError):
        return REFUSED
    return f"{type(exception).__name__}: {exception}"


class CallLog:
    """Reads the file to which the consumers append their calls."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()
        self._offset = 0
        self._calls: dict[tuple[str, str, str, float], Call] = {}

    def since(self, began: float) -> list[Call]:
        """Return the calls that began at a time or later, in that order."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            lines, separator, _ = file.read().rpartition(b"\n")
        self._offset += len(lines + separator)
        for call in msgspec.json.Decoder(Call).decode_lines(lines):
            self._calls[call.client, call.service, call.host, call.began] = call
        calls = (call for call in self._calls.values() if call.began >= began)
        return sorted(calls, key=lambda call: call.began)

    def forget_before(self, began: float) -> None:
        """Free the memory of earlier calls."""
        self._calls = {key: call for key, call in self._calls.items() if call.began >= began}
