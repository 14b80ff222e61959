"""Keeps the details of the proxy's errors from the visitors of a site.

An error names instances, services and identities. A *visitor*, whose request has come through
``--allow-host``, gets only the status and a reference to a line in the log.
"""

import secrets
from http import HTTPStatus
from math import inf
from time import monotonic
from typing import Final

from waypost._os.safe_logging import SafeLogger
from waypost._proxy.errors import ProxyError
from waypost._proxy.loop_errors import LOG_EVERY_S

log = SafeLogger("waypost.client")

LINES_MAX: Final = 10
"""The number of different errors of one type that are logged per ``LOG_EVERY_S``."""


class VisitorErrors:
    """Logs the errors of one upstream's visitors.

    Every reference leads to a line, although visitors must not be able to flood the log. Equal
    errors therefore share a line, and those above the limit get the latest one of their type.
    """

    def __init__(self, upstream: str) -> None:
        self._upstream = upstream
        self._references: dict[str, dict[str, str]] = {}
        """The references of the current interval, by the type and then the text of the error."""
        self._began_s = -inf

    def mask(self, error: ProxyError) -> ProxyError:
        """Log an error, and return one with the same status and without the details."""
        phrase = HTTPStatus(error.status).phrase
        masked = ProxyError(error.kind, f"{phrase}. Reference: {self._log(error)}")
        masked.grpc_code = error.grpc_code
        return masked

    def _log(self, error: ProxyError) -> str:
        """Return the reference of an error's line, which is written first if it is new."""
        now_s = monotonic()
        if now_s - self._began_s >= LOG_EVERY_S:
            self._began_s = now_s
            self._references.clear()

        text = error.text
        references = self._references.setdefault(error.kind, {})
        if text not in references and len(references) < LINES_MAX:
            reference = references[text] = secrets.token_hex(6)
            log.warning("Cannot forward to %s (reference %s). %s", self._upstream, reference, text)
        return references.get(text) or next(reversed(references.values()))
