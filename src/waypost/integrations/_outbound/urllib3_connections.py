"""The connections from urllib3 and requests to instances.

They differ from urllib3's own in four ways: the connect timeout can be shortened without affecting
uploads, errors before the request are marked, the rule in ``reuse`` applies, and they wait in
slices for hedging.
"""

# urllib3's connection classes override those of http.client with other types.
# pyright: reportIncompatibleMethodOverride=false, reportIncompatibleVariableOverride=false

from contextvars import ContextVar
from math import inf
from typing import TYPE_CHECKING, Any, Final

import urllib3
from urllib3 import Timeout, connection

from waypost.integrations._outbound.balanced_call import shorter
from waypost.integrations._outbound.reuse import reuse_of
from waypost.integrations._outbound.urllib3_waits import SlicedConnection

connect_limit_s: Final = ContextVar("connect_limit_s", default=inf)
"""The time limit for the current attempt's connection, including the TLS handshake.

urllib3's connect timeout also applies while the request body is sent, so it cannot be shortened.
"""
_UNSENT: Final = "waypost_is_unsent"

if TYPE_CHECKING:
    _Base = connection.HTTPConnection
else:
    _Base = object


def is_unsent(error: object) -> bool:
    """Return True if the error occurred while connecting, such as in a TLS handshake.

    urllib3 raises the same exception types for a failed handshake as for a failed response.
    """
    return isinstance(error, BaseException) and (
        hasattr(error, _UNSENT) or any(map(is_unsent, (error.__cause__, *error.args)))
    )


class _InstanceConnection(_Base):
    _chunked_type: str | None = None
    """The content type of the previous response, if that response was chunked."""

    def connect(self) -> None:
        self._chunked_type = None
        timeout_s = Timeout.resolve_default_timeout(self.timeout)
        self.timeout = shorter(timeout_s, connect_limit_s.get())
        try:
            super().connect()
        except Exception as error:
            setattr(error, _UNSENT, True)
            raise
        finally:
            self.timeout = timeout_s
        self.sock.settimeout(timeout_s)

    def getresponse(self) -> Any:
        try:
            response = super().getresponse()
        except ConnectionError:
            if self._chunked_type is not None:
                reuse_of(self.host, self.port).note_closed()
            raise
        self._chunked_type = response.headers.get("content-type", "") if response.chunked else None
        return response

    @property
    def is_connected(self) -> bool:
        """Whether the connection can be reused. The pool checks this before each request."""
        if self._chunked_type is not None and self.sock is not None:
            reuse = reuse_of(self.host, self.port)
            if not reuse.allows(self._chunked_type, self._is_closed_by_server):
                return False
        return super().is_connected

    def _is_closed_by_server(self) -> bool:
        return not super().is_connected


# These classes have the names of urllib3's classes, because the names appear in error messages.
class HTTPConnection(_InstanceConnection, SlicedConnection, connection.HTTPConnection):
    pass


class HTTPSConnection(_InstanceConnection, SlicedConnection, connection.HTTPSConnection):
    pass


class HTTPConnectionPool(urllib3.HTTPConnectionPool):
    ConnectionCls: Any = HTTPConnection


class HTTPSConnectionPool(urllib3.HTTPSConnectionPool):
    ConnectionCls: Any = HTTPSConnection


POOL_CLASSES: Final[Any] = {"http": HTTPConnectionPool, "https": HTTPSConnectionPool}
"""The value for ``PoolManager.pool_classes_by_scheme``."""
