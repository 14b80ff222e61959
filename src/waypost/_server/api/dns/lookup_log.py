"""Record which services DNS clients look up, for the node's diagnostics.

One DNS name can mean several services. For example, "v2.orders.service.waypost" means the service
"v2.orders", or "orders" with the tag "v2". Each lookup is recorded with all of its services.
"""

from collections.abc import Callable

from waypost._server.api.dns.answers import LargeAnswer, ZoneAnswer
from waypost._server.registry.auth.needs import NEEDS_MAX
from waypost._server.registry.namespaces import DnsScope

Services = tuple[str, ...]
"""The services that one DNS name can mean."""


class LookupLog:
    """The lookups that have found a service, and the callback for those that have not."""

    def __init__(
        self,
        found: dict[Services, str] | None = None,
        on_unknown: Callable[[Services], None] = lambda _: None,
    ) -> None:
        self.found = {} if found is None else found
        """The client's namespace for each successful lookup.

        The dict is shared with ``SeenClients``, which empties it now and then, in order to tell
        operators which grants the DNS clients need.
        """
        self.on_unknown = on_unknown
        """The function to call if a query finds no registered service."""

    def record(self, answer: ZoneAnswer | LargeAnswer, scope: DnsScope | None) -> None:
        """Record that a client has looked up the services of an answer, unless it is NXDOMAIN."""
        is_positive = isinstance(answer, LargeAnswer) or not answer.is_negative
        # The dict deliberately grows to one entry above the limit. That tells its reader that some
        # lookups may be missing.
        if is_positive and len(self.found) <= NEEDS_MAX:
            self.found[answer.services] = "" if scope is None else scope.namespace
