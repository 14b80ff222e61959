"""The proxy's own errors: their responses, and how they are logged.

Their types and statuses are from RFC 9209, section 2.3.
"""

import asyncio
import errno
import secrets
import socket
import ssl
from http import HTTPStatus
from math import inf
from time import monotonic
from typing import Any, Final

from waypost._base.net.host_port import join_host_port
from waypost._base.net.http import grpc
from waypost._base.net.http.stream import Header, Part, Request, Response, StreamError, index_of
from waypost._base.net.os_errors import failure_reason
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.safe_logging import log
from waypost._base.protocol.access.mutual_tls import CHECK_CLOCKS
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.outcome import Outcome

# The minimum time between warnings of one type, so that failing calls cannot flood the log.
LOG_EVERY_S: Final = 10.0

# The HTTP status of each error type, and the outcome of an attempt that ends with it.
_TYPES: Final[dict[str, tuple[int, Outcome]]] = {
    "http_request_error": (400, "client_error"),
    "http_request_denied": (403, "client_error"),
    "connection_limit_reached": (503, "client_error"),
    "destination_unavailable": (503, "failed_before_sending"),
    "dns_error": (502, "failed_before_sending"),
    "destination_ip_unroutable": (502, "failed_before_sending"),
    "connection_refused": (502, "failed_before_sending"),
    "connection_timeout": (504, "failed_before_sending"),
    "tls_certificate_error": (502, "failed_before_sending"),
    "tls_protocol_error": (502, "failed_before_sending"),
    "http_upgrade_failed": (502, "failed_before_sending"),
    "connection_terminated": (502, "failed_after_sending"),
    "http_protocol_error": (502, "failed_after_sending"),
    "http_response_timeout": (504, "failed_after_sending"),
}

# The gRPC status of each error type for which it is not UNAVAILABLE.
_GRPC_CODES: Final = {
    "http_request_error": "INTERNAL",
    "http_request_denied": "PERMISSION_DENIED",
    "http_response_timeout": "DEADLINE_EXCEEDED",
}

_CHECK_INSTANCE: Final = (
    "Check that the instance runs, and that this machine can reach its address."
)
_MAY_HAVE_ACTED: Final = "and may have acted on the request. Check the instance's log."
_STREAM_ERRORS: Final = {
    "closed": "The instance closed the connection before its response was complete, "
    + _MAY_HAVE_ACTED,
    "invalid": "The instance's response is not valid HTTP ({}). If the instance speaks another "
    "protocol, write the upstream with https:// or tcp://.",
    "broken": "The HTTP/2 connection to the instance failed ({}), and the instance may have acted "
    "on the request. Check the instance's log.",
    "too large": "The request's headers exceed the instance's limit of {}. Send less metadata, or "
    "raise the server's limit.",
    "refused": "The instance refused the request without acting on it. Check its load, and whether "
    "it is stopping.",
    "reset": "The instance reset the stream with {}, " + _MAY_HAVE_ACTED,
    "silent": "The instance has not responded on its connection for {}, and may have acted on "
    "the request. Check whether it is frozen, or whether a handler blocks its event loop.",
    "unreachable": "The instance's machine has stopped responding, and the instance may have acted "
    "on the request. Check that machine and the network.",
    "withdrawn": "The proxy has ended this call to an instance, because {}. Call again.",
}

# The number of different errors of one type that are logged per `LOG_EVERY_S`.
LINES_MAX: Final = 10


class LoopErrors:
    """An event loop's exception handler that limits the errors about too many open files.

    When a process runs out of file descriptors, asyncio reports thousands of errors per second.
    """

    def __init__(self) -> None:
        self._log_limit = LogLimit(1, LOG_EVERY_S)

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error_number = getattr(context.get("exception"), "errno", None)
        if error_number not in (errno.EMFILE, errno.ENFILE):
            loop.default_exception_handler(context)
        elif self._log_limit.admit("files", monotonic()):
            log.warning(
                "The proxy cannot accept connections, because it has too many open files. Raise "
                "its limit with 'ulimit -n'."
            )


class ProxyError(Exception):
    """The reason why a caller gets no response from an instance."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind
        status, outcome = _TYPES[kind]
        self.status = status
        self.outcome: Outcome = outcome
        self.grpc_code = _GRPC_CODES.get(kind, "UNAVAILABLE")

    @property
    def text(self) -> str:
        """The message, and the notes that the call has added."""
        return " ".join((str(self), *getattr(self, "__notes__", ())))

    @property
    def grpc_status(self) -> list[Header]:
        """The error as the headers or trailers that end a gRPC call."""
        return grpc.encode_status(self.grpc_code, f"Waypost's proxy: {self.text}")


def bad_request(message: str) -> ProxyError:
    return ProxyError("http_request_error", message)


def response_of(error: ProxyError, request: Request | None) -> Part[Response]:
    """Return the proxy's own response for an error, in the protocol of the request."""
    headers = [(b"Proxy-Status", b"waypost; error=" + error.kind.encode())]
    if request is not None and grpc.is_grpc(request):
        status = HTTPStatus.OK
        text = b""
        content_type = b"application/grpc-web" if grpc.is_web(request) else grpc.CONTENT_TYPE
        headers.append((b"Content-Type", content_type))
        headers += error.grpc_status
    else:
        status = HTTPStatus(error.status)
        text = f"{error.text}\n".encode(errors="replace")
        headers += (
            (b"Content-Type", b"text/plain; charset=utf-8"),
            (b"X-Content-Type-Options", b"nosniff"),
            (b"Cache-Control", b"no-store"),  # The cause may be a canary, which is soon gone.
            (b"Content-Length", b"%d" % len(text)),
        )

    head = Response(headers, index_of(headers), status, status.phrase.encode(), ends_upload=True)
    return Part(head, text, is_last=True)


def stream_error(error: StreamError) -> ProxyError:
    """Describe a stream to an instance that has ended before its response was complete."""
    if error.kind in ("invalid", "broken"):
        kind = "http_protocol_error"
    elif error.kind == "too large":
        kind = "http_request_error"
    else:
        kind = "connection_terminated"

    described = ProxyError(kind, _STREAM_ERRORS[error.kind].format(error.detail))
    described.grpc_code = grpc.code_of(error)
    return described


def timeout_error(seconds: float, limit: str) -> ProxyError:
    return ProxyError(
        "http_response_timeout",
        f"The instance did not respond within {seconds:.3g} s. Check its load, or raise {limit}.",
    )


def connect_error(error: OSError, to: Destination) -> ProxyError:
    kind, fix = _kind_and_fix(error, to)
    if to.mutual_tls is not None and kind.startswith("tls_"):
        fix = CHECK_CLOCKS
    why = _reason_of(error, kind)
    return ProxyError(kind, f"Cannot connect to {join_host_port(to.host, to.port)} ({why}). {fix}")


def _kind_and_fix(error: OSError, to: Destination) -> tuple[str, str]:
    if isinstance(error, ssl.SSLCertVerificationError):
        return "tls_certificate_error", (
            f"The instance needs a certificate for {to.name}. Pass its CA with --upstream-ca, or "
            "set server_name for the service if the certificate has another name."
        )
    if error.errno == errno.EPROTO:
        return "http_upgrade_failed", (
            "Check that the instance serves gRPC or HTTP/2 on this port. If it uses another port "
            "for them, register that port instead. If it requires TLS, write the upstream with "
            "grpcs:// or https://."
        )
    if isinstance(error, ConnectionRefusedError):
        return "connection_refused", _CHECK_INSTANCE
    if to.uses_tls and isinstance(error, ssl.SSLError | ConnectionError):
        return "tls_protocol_error", "Check that the instance serves TLS on this port."
    if isinstance(error, TimeoutError):
        return "connection_timeout", _CHECK_INSTANCE
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return "connection_limit_reached", "Raise the proxy's limit with 'ulimit -n'."
    if isinstance(error, socket.gaierror):
        return "dns_error", _CHECK_INSTANCE
    return "destination_ip_unroutable", _CHECK_INSTANCE


def _reason_of(error: OSError, kind: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message.rstrip(".")
    if kind == "http_upgrade_failed":
        return f"HTTP/2 did not start, because {error.strerror}"
    if kind == "connection_timeout":
        return "timed out"
    if isinstance(error, ssl.SSLError):  # The number of a TLS error is not one of the system's.
        return str(error)
    return failure_reason(error) or "closed"


class VisitorErrors:
    """Keeps the details of one upstream's errors from the visitors of a site.

    An error names instances, services and identities. A request that has come through
    ``--allow-host`` therefore gets only the status and a reference to a line in the log.

    Every reference leads to a line, although visitors must not be able to flood the log. Equal
    errors therefore share a line, and those above the limit get the latest one of their type.
    """

    def __init__(self, upstream: str) -> None:
        self._upstream = upstream
        # The references of the current interval, by the type and then the text of the error.
        self._references: dict[str, dict[str, str]] = {}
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
