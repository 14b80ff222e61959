"""Ends an attempt's time limit once ``http.client`` has read the response headers."""

from typing import Any


def begin_response(
    response_class: Any, body_timeout_s: float | None, sock: Any, *arguments: Any, **options: Any
) -> Any:
    """Read a response's headers, and then give the socket the caller's own timeout again.

    With its first two arguments bound, this function replaces a connection's ``response_class``.
    """
    response = response_class(sock, *arguments, **options)
    try:
        response.begin()  # The connection's own call of this method then has no effect.
        sock.settimeout(body_timeout_s)
    except BaseException:
        response.close()
        raise
    return response
