"""An SSL context that loads the trusted certificates only when a TLS connection needs them.

httpx loads them whenever it creates a transport. That takes longer than importing Waypost, and many
processes only call instances that don't use TLS.
"""

import ssl
import threading
from collections.abc import Callable, Iterable
from typing import Any, Self


class DeferredContext(ssl.SSLContext):
    """Passes the three calls that httpcore makes to the context that ``provide`` returns.

    ``provide`` is called for each new connection, so it should cache its result.

    This object itself trusts no certificate, so a handshake that bypassed these methods would fail.
    """

    def __new__(cls, *_args: Any, **_kwargs: Any) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, provide: Callable[[], ssl.SSLContext]) -> None:
        self._provide = provide
        self._protocols: list[str] = []
        self._lock = threading.Lock()

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        # Don't load the certificates yet. An async client calls this method on its event loop,
        # whereas anyio calls wrap_bio in a thread.
        self._protocols = list(alpn_protocols)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self._loaded().wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self._loaded().wrap_bio(*args, **kwargs)

    def _loaded(self) -> ssl.SSLContext:
        with self._lock:
            context = self._provide()
            context.set_alpn_protocols(self._protocols)
            return context
