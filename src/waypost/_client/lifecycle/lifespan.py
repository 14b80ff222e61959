"""Follows the lifespan events of an ASGI application, to notice its startup and its shutdown."""

from collections.abc import Awaitable, Callable
from typing import Any

_Started = Callable[[], object]
_Stopping = Callable[[], Awaitable[None]]


def follow_lifespan(app: Any, started: _Started, stopping: _Stopping) -> Any:
    """Wrap an application, so that ``started`` runs after its startup.

    ``stopping`` runs before the application shuts down, or when its startup has failed.
    """

    def call(scope: Any, receive: Any, send: Any) -> Any:
        if scope["type"] == "lifespan":
            return _follow(app, started, stopping, scope, receive, send)
        return app(scope, receive, send)

    return call


async def _follow(
    app: Any, started: _Started, stopping: _Stopping, scope: Any, receive: Any, send: Any
) -> None:
    """Forward lifespan events to the application.

    If the application does not support lifespan events (Django, for example), acknowledge the
    events on its behalf.
    """
    seen: list[str] = []  # The types of the messages so far, in both directions.

    async def receive_and_record() -> Any:
        message = await receive()
        seen.append(message["type"])
        if message["type"] == "lifespan.shutdown":
            await stopping()
        return message

    async def send_and_record(message: Any) -> None:
        if not message["type"].startswith("lifespan."):
            raise NotImplementedError("The application sent an HTTP response to a lifespan event.")
        if message["type"] == "lifespan.startup.complete":
            started()
        elif message["type"] == "lifespan.startup.failed":
            await stopping()
        seen.append(message["type"])
        await send(message)

    try:
        await app(scope, receive_and_record, send_and_record)
    except Exception as error:
        # An application without lifespan support raises an error before it reads an event, and
        # that error is ignored. All other errors are real.
        supports_lifespan = bool(seen) and not isinstance(error, NotImplementedError)
        if _has_starlette_failed_to_build(scope) or supports_lifespan:
            if "lifespan.startup.complete" not in seen:
                await stopping()
            raise

    # Complete the steps that the application has left out.
    for step in ("lifespan.startup", "lifespan.shutdown"):
        if f"{step}.failed" in seen:
            return
        if step not in seen:
            await receive_and_record()
        if f"{step}.complete" not in seen:
            await send_and_record({"type": f"{step}.complete"})


def _has_starlette_failed_to_build(scope: Any) -> bool:
    """Return True if the application is Starlette, and could not build its middleware.

    Starlette does that before it reads the first event, so the error looks like missing support
    for lifespan events. Its ``middleware_stack`` then remains None.
    """
    return getattr(scope.get("app"), "middleware_stack", "not Starlette") is None
