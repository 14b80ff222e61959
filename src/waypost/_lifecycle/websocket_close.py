"""Notices the code with which a handler of aiohttp or Sanic closes its WebSocket."""

from collections.abc import Callable
from typing import Any

from waypost._lifecycle.load_meter import MeasuredRequest
from waypost._protocol.reports.statuses import status_of_close


def measure_close(socket: Any, request: MeasuredRequest, is_open: Callable[[], bool]) -> None:
    """Wrap ``socket.close``. The frameworks keep only the code of the client's reply."""
    close = socket.close

    async def close_measured(*arguments: Any, **options: Any) -> Any:
        code = arguments[0] if arguments else options.get("code")
        if code is not None and is_open():
            request.end(status_of_close(code))
        return await close(*arguments, **options)

    socket.close = close_measured
