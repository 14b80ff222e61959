"""What the xDS server knows about a client once it has authenticated the client's stream."""

from collections.abc import Callable
from typing import NamedTuple

from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import Principal


class AdmittedClient(NamedTuple):
    principal: Principal | None
    """The client's identity and grants, or None if the stream has unrestricted access."""
    info: ClientInfo
    """The client's address, and the account that the stream's memory and CPU time count toward."""
    check_access: Callable[[], None]
    """A function that raises an error once the stream must end. The stream calls it regularly."""
    namespace: str
    """The namespace of the names that specify none, unless the client selects another."""
