"""Makes the blocking connections of httpx and httpx2 wait in slices. See ``sync_call``."""

from typing import Any

from waypost._calls.sync_call import (
    SENT_AT_ONCE_BYTES,
    current_side,
    send_all,
    wait,
)


class Sliced:
    """A wrapper around httpcore's ``NetworkBackend`` or one of its ``NetworkStream`` objects."""

    def __init__(self, inner: Any, httpcore: Any, may_use_http2: bool) -> None:
        self._inner, self._httpcore, self._may_use_http2 = inner, httpcore, may_use_http2
        # The pool calls this method several times per request, and ``__getattr__`` is slow.
        self.get_extra_info: Any = getattr(inner, "get_extra_info", None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def _wrap(self, stream: Any) -> "Sliced":
        return Sliced(stream, self._httpcore, self._may_use_http2)

    def connect_tcp(self, *arguments: Any, **options: Any) -> "Sliced":
        return self._wrap(self._inner.connect_tcp(*arguments, **options))

    def start_tls(self, *arguments: Any, **options: Any) -> "Sliced":
        return self._wrap(self._inner.start_tls(*arguments, **options))

    def read(self, max_bytes: int, timeout: float | None = None) -> Any:
        return wait(self._inner.read, max_bytes, timeout, self._httpcore.ReadTimeout)

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if not buffer:  # httpcore writes two empty buffers for a request without a body.
            return
        # An interrupted write would corrupt an HTTP/2 connection, which other calls share.
        if self._may_use_http2 or (side := current_side.get()) is None:
            self._inner.write(buffer, timeout)
        elif len(buffer) <= SENT_AT_ONCE_BYTES:
            if side.is_hedge:  # Don't send a hedge that has lost while it was connecting.
                side.call.check(is_hedge=True)
            self._inner.write(buffer, timeout)
        else:
            try:
                send_all(self._inner.get_extra_info("socket"), buffer, timeout)
            except TimeoutError as error:
                raise self._httpcore.WriteTimeout(error) from error
            except OSError as error:
                raise self._httpcore.WriteError(error) from error
