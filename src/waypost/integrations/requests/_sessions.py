"""Notes on each request of the requests library what only its session knows.

An adapter sees neither the session nor the responses of the session's other adapters.
"""

from functools import cache, wraps
from typing import Any, Final

from waypost.integrations import REDIRECTED_BY
from waypost.integrations._chosen_proxy import TRUSTS_ENVIRONMENT

# The attribute of a request with `session.proxies`, which the environment can override.
SESSION_PROXIES: Final = "waypost_session_proxies"


@cache
def annotate_requests(session_class: Any) -> None:
    """Make all sessions set ``REDIRECTED_BY``, ``SESSION_PROXIES`` and ``TRUSTS_ENVIRONMENT``."""
    original_prepare = session_class.prepare_request
    original_rebuild = session_class.rebuild_method
    original_send = session_class.send

    @wraps(original_prepare)
    def prepare_request(self: Any, request: Any) -> Any:
        prepared = original_prepare(self, request)
        if self.proxies:
            setattr(prepared, SESSION_PROXIES, self.proxies)
        return prepared

    # Each redirect passes through this method, and subclasses rarely replace it.
    @wraps(original_rebuild)
    def rebuild_method(self: Any, prepared_request: Any, response: Any) -> None:
        original_rebuild(self, prepared_request, response)
        setattr(prepared_request, REDIRECTED_BY, str(response.url))
        setattr(prepared_request, SESSION_PROXIES, self.proxies)

    @wraps(original_send)
    def send(self: Any, *arguments: Any, **options: Any) -> Any:
        with TRUSTS_ENVIRONMENT.set(self.trust_env):
            return original_send(self, *arguments, **options)

    session_class.send = send
    session_class.prepare_request = prepare_request
    session_class.rebuild_method = rebuild_method
