"""ASGI and WSGI middleware that measures request load.

The middleware also responds to the probe requests that ``own_address`` sends to find the server's
port.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.own_address import PROBE_HEADER, PROBE_PATH

log = logging.getLogger("waypost.integrations")

Step = Callable[[], Awaitable[None]]


class _MeasuredApp:
    def __init__(self, app: Any, meter: LoadMeter) -> None:
        self._app, self._meter = app, meter

    def __getattr__(self, name: str) -> Any:
        """Forward attributes to the application, so that ``@app.get`` and ``app.state`` work."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._app, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._app, name, value)


class MeasuredWsgi(_MeasuredApp):
    def __call__(
        self, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        if environ.get("PATH_INFO") == PROBE_PATH:
            start_response("200 OK", [(PROBE_HEADER, "1"), ("content-length", "0")])
            return [b""]
        has_failed = False

        def start(status: str, *more: Any, **named: Any) -> Any:
            nonlocal has_failed
            has_failed = status.startswith("5")
            return start_response(status, *more, **named)

        self._meter.begin()
        try:
            body: Iterable[bytes] = self._app(environ, start)
        except BaseException:
            has_failed = True
            raise
        finally:
            self._meter.end(not has_failed)
        return body


class MeasuredAsgi(_MeasuredApp):
    def __init__(
        self, app: Any, meter: LoadMeter, started: Callable[[], None], stopping: Step | None = None
    ) -> None:
        """Wrap an ASGI application.

        The ``started`` callback runs after the application has started up. The ``stopping``
        callback runs before the application shuts down.
        """
        super().__init__(app, meter)
        self._started, self._stopping = started, stopping
        self._lacks_startup = True

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
        elif scope["type"] != "http":
            await self._app(scope, receive, send)
        elif scope["path"].endswith(PROBE_PATH):
            headers = [(PROBE_HEADER.encode(), b"1"), (b"content-length", b"0")]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body"})
        else:
            await self._request(scope, receive, send)

    async def _request(self, scope: Any, receive: Any, send: Any) -> None:
        if self._lacks_startup:
            self._lacks_startup = False
            log.warning(
                "This server is not registered, because ASGI lifespan startup has not completed. "
                "Enable lifespan events in the server."
            )
        is_open = True

        async def send_measured(message: Any) -> None:
            nonlocal is_open
            if is_open and "status" in message:
                is_open = False
                self._meter.end(message["status"] < 500)
            await send(message)

        self._meter.begin()
        try:
            await self._app(scope, receive, send_measured)
        finally:
            if is_open:
                is_open = False
                self._meter.end(False)

    async def _lifespan(self, scope: Any, receive: Any, send: Any) -> None:
        """Forward lifespan events to the application.

        If the application does not support lifespan events (Django, for example), acknowledge the
        events on its behalf.
        """
        seen: list[str] = []

        async def receive_noted() -> Any:
            message = await receive()
            seen.append(message["type"])
            if message["type"] == "lifespan.shutdown" and self._stopping is not None:
                await self._stopping()
            return message

        async def send_noted(message: Any) -> None:
            if not message["type"].startswith("lifespan."):
                raise NotImplementedError(
                    "The application sent an HTTP response to a lifespan event."
                )
            if message["type"] == "lifespan.startup.complete":
                self._lacks_startup = False
                self._started()
            seen.append(message["type"])
            await send(message)

        try:
            await self._app(scope, receive_noted, send_noted)
        except Exception as error:
            if seen and not isinstance(error, NotImplementedError):
                raise
        for step in ("lifespan.startup", "lifespan.shutdown"):
            if f"{step}.failed" in seen:
                return
            if step not in seen:
                await receive_noted()
            if f"{step}.complete" not in seen:
                await send_noted({"type": f"{step}.complete"})
