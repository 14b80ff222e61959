"""Finds out whether the caller of a request has disconnected.

Most servers let the application finish such a request, and discard its response without an error.
Neither ASGI nor WSGI can test a connection without reading from it, so each server needs its own
test. With any other server, the functions return False.
"""

import select
from contextlib import suppress
from typing import Any

from waypost._os.forks import running_uwsgi
from waypost._os.threads import unpatched


def has_left_asgi(send: object) -> bool:
    """Return True if the caller is known to have left. ``send`` is the server's own function."""
    exchange = getattr(send, "__self__", None)
    # The first attribute is Uvicorn's, and the second is Hypercorn's.
    return any(getattr(exchange, name, None) is True for name in ("disconnected", "closed"))


def has_left_wsgi(environ: dict[str, Any]) -> bool:
    """Return True if the caller is known to have left."""
    if is_disconnected := environ.get("waitress.client_disconnected"):
        return bool(is_disconnected())

    connection = environ.get("gunicorn.socket") or environ.get("werkzeug.socket")
    # ``poll`` raises OSError, TypeError or ValueError for a connection that is closed or is no
    # socket. uWSGI raises SystemError if the application runs on a thread of its own.
    with suppress(OSError, SystemError, TypeError, ValueError):
        if "uwsgi.version" in environ and (uwsgi := running_uwsgi()):
            connection = uwsgi.connection_fd()
        # Only Linux reports the end of a connection that has unread data, such as a TLS alert.
        hangup = getattr(select, "POLLRDHUP", 0)
        if connection is not None and hangup:
            poll = unpatched("select", "poll")()
            poll.register(connection, hangup)
            return any(events & hangup for _, events in poll.poll(0))
    return False
