"""Log in with the JWT in a file, and renew the resulting token before it expires."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.concealed import clearing_locals
from waypost._base.os.rng import random
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.os.tasks import start_task
from waypost._base.protocol.access.connection_string import quotable_path
from waypost._base.protocol.access.credentials import RENEWAL_GRACE_MS, validate_jwt_size
from waypost._base.protocol.native import wire
from waypost._base.user_files import read_user_file
from waypost.errors import TokenExpired, Unauthenticated, WaypostError

log = SafeLogger("waypost.client")

# The shortest delay between renewals. Attempts become more frequent as the expiry approaches.
RETRY_MIN_S: Final = 0.5


class UnreadableJwt(Unauthenticated):
    """The file has no JWT at the moment. The registry has not refused anything."""


class ReplacedToken(TokenExpired):
    """The token has expired because it was rotated, so it is as good as revoked."""


class LoginConnection(Protocol):
    """The subset of the ``NodeConnection`` interface that ``Login`` needs."""

    closed: asyncio.Future[str]

    def start_request(self, kind: int, body: bytes = b"") -> asyncio.Future[bytes]: ...


class Login:
    """The token that a client has received for its JWT."""

    def __init__(self) -> None:
        self.token = ""
        self._ends_at = 0.0
        self._renewals: set[asyncio.Task[None]] = set()
        self._failure = LastingWarning(log)

    async def log_in(self, connection: LoginConnection, file: Path) -> None:
        """Exchange the file's current JWT for a token. The node must already be verified."""
        with clearing_locals():
            response = connection.start_request(wire.LOGIN, wire.encode(_read_jwt(file)))
        issued = wire.decode_login_token(await response)
        self.token = issued.token
        self._ends_at = asyncio.get_running_loop().time() + issued.left_ms / 1000
        self._failure.end("Renewed the login with %s.", file)

    def renew_on(self, connection: LoginConnection, file: Path) -> None:
        """Renew the connection's token until the connection closes."""
        task = start_task("login", partial(self._renew, connection, file))
        self._renewals.add(task)
        task.add_done_callback(self._renewals.discard)
        connection.closed.add_done_callback(lambda _: task.cancel())

    async def _renew(self, connection: LoginConnection, file: Path) -> None:
        loop = asyncio.get_running_loop()
        ends_at = self._ends_at
        while True:
            wait_s = _renewal_delay_s(left_s=ends_at - loop.time())
            await asyncio.sleep(wait_s)

            try:
                async with asyncio.timeout(max(wait_s, wire.DEADLINE_MS / 1000)):
                    await self.log_in(connection, file)
                ends_at = self._ends_at
            except (WaypostError, TimeoutError, *UNDECODABLE) as error:
                why = str(error) or "The registry did not respond in time."
                self._failure.warn("Cannot renew the login with %s. %s", file, why)


def _renewal_delay_s(left_s: float) -> float:
    """Return the delay before the next attempt to renew a token that expires in ``left_s``."""
    if left_s >= 0:
        period_s = left_s
    else:
        # The token has expired, but the node has not closed the connection, so it has no quorum.
        # Back off: the longer the token is overdue, the longer the delay, up to a limit.
        overdue_s = -left_s
        period_s = min(overdue_s, RENEWAL_GRACE_MS / 1000)

    # Wait for 30% to 50% of the period. The jitter keeps replicas, which share a token, from
    # renewing at the same moment.
    return max(RETRY_MIN_S, period_s * (0.3 + 0.2 * random()))


def _read_jwt(file: Path) -> str:
    try:
        text = read_user_file(file).strip()
    except OSError as error:
        why = error.strerror
    else:
        if text.count(".") == 2:
            validate_jwt_size(text)  # The node would refuse the frame without naming the JWT.
            return text
        why = "not a JWT"
    path = quotable_path(file)
    raise UnreadableJwt(f"The JWT in {path} cannot be read ({why}). Check the path after 'jwt:'.")
