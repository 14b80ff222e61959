"""The client of one native connection: its permissions and its requests that run in tasks."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

import msgspec

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.wire import TASKS_MAX
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.features.container import Features
from waypost._server.features.mtls.service_certificates import name_and_stamp
from waypost._server.registry.auth.connections import NATIVE, ClientInfo
from waypost._server.registry.auth.limits import WATCHED
from waypost._server.registry.auth.principals import (
    PROTOCOL,
    Principal,
    principal_of,
    using_principal,
)
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost.errors import Overloaded, Unavailable, WaypostError
from waypost.model._limits import STRING_CHARS_MAX

# The number of running tasks below which an urgent request's memory is not counted. An agent's
# report is the only urgent request, and an agent sends one at a time.
_URGENT_TASKS_MAX: Final = 4

_TASK_BYTES: Final = 1_024  # The approximate memory of a waiting task.

# An async function that returns the body of a response.
Work = Callable[[], Coroutine[Any, Any, object]]


class Requester:
    """The context in which the requests of one connection are handled.

    The handshake sets the principal and creates the views, before any read is served.
    """

    __slots__ = (
        "connection",
        "features",
        "node",
        "principal",
        "reads",
        "reads_across_sites",
        "signed_stamp",
        "tasks",
    )

    def __init__(self, connection: FramedConnection, node: Node, features: Features) -> None:
        self.connection = connection
        self.node = node
        self.features = features

        # The principal, or None if the client is anonymous and authentication is not enforced.
        self.principal: Principal | None = None

        self.reads: ReadView  # The view of the local site.
        self.reads_across_sites: ReadView
        # The identity's stamp when this connection last requested a certificate for mutual TLS, or
        # None if no identity has requested one here. The stamp is a value in all of an identity's
        # certificates, and changing it revokes them.
        self.signed_stamp: str | None = None
        self.tasks: set[asyncio.Task[None]] = set()  # The running tasks of `respond_later`.

    @property
    def address(self) -> str:
        return self.connection.client_info.address

    def update_views(self) -> None:
        """Create the views for the principal's current permissions."""
        self.reads = self.features.registry.view(self.principal)
        self.reads_across_sites = self.reads.across_sites()

    def require(self, kind: int, action: str, service: str = "") -> None:
        """Raise ``Denied`` unless the client may send this kind of request.

        ``action`` describes the request in the error message, as in "take a snapshot".
        """
        if self.principal is not None:
            self.principal.require_request(kind, action, service)

    def refresh_access(self) -> None:
        """Apply the current access rules. Raise an error if the connection must be closed."""
        principal = self.principal
        self.connection.client_info.require_tls(principal)
        if principal is None:
            # Once authentication is enforced, even a client without a token gets a principal.
            is_enforced = principal_of(self.node, "") is not None
            if is_enforced:
                raise Unavailable(
                    "This registry now requires authentication. Reconnect with a token."
                )
            return

        principal.refresh()
        self.update_views()

        was_admin = principal.usage is None  # Only admins have no limits.
        if principal.identity.grants.admin != was_admin:
            raise Unavailable("The limits for this client have changed. Reconnect to apply them.")

        has_certificate = self.signed_stamp is not None
        if has_certificate and self.signed_stamp != name_and_stamp(self.node, principal)[1]:
            raise Unavailable("The certificate of this client was revoked. Reconnect to renew it.")

    def respond_later(
        self,
        frame_id: int,
        kind: int,
        work: Work,
        *,
        size: int = STRING_CHARS_MAX,
        is_urgent: bool = False,
        holder: ClientInfo | None = None,
        after_response: Callable[[], None] | None = None,
    ) -> asyncio.Task[None]:
        """Run ``work`` in a task, and send its result or its error to the client.

        Args:
            frame_id: The id of the request's frame.
            kind: The kind of the response's frame.
            work: The function that returns the body of the response.
            size: The bytes of memory that the request holds until the response is sent. The
                default, the size of the longest string field, stands for a small request.
            is_urgent: Whether to start the task ahead of waiting reads, and to exempt its memory
                from the client's limit while few tasks are running.
            holder: The client whose limit the memory counts toward, by default this client.
            after_response: A function to call after the result or the error has been sent.

        Raises:
            Overloaded: The connection has too many tasks, or the memory limit is reached.
        """
        if len(self.tasks) >= TASKS_MAX:
            raise Overloaded(
                f"This connection already has {TASKS_MAX} slow requests in progress. Wait for "
                "some of them to finish."
            )

        client_info = holder or self.connection.client_info
        is_exempt = is_urgent and len(self.tasks) < _URGENT_TASKS_MAX
        held_bytes = 0 if is_exempt else _TASK_BYTES + size
        client_info.add_bytes(WATCHED, held_bytes)  # Tasks share a memory limit with watches.

        async def run() -> None:
            PROTOCOL.set(NATIVE)
            ACCOUNT.set(client_info.account)
            try:
                with using_principal(self.principal):
                    await pause(Priority.URGENT if is_urgent else Priority.INPUT)
                    self.connection.send(kind, frame_id, wire.encode(await work()))
            except WaypostError as error:
                self.connection.fault(frame_id, error)
            finally:
                client_info.add_bytes(WATCHED, -held_bytes)

            if after_response is not None:
                after_response()

        task = asyncio.get_running_loop().create_task(run())
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task


def within_limits[Request: msgspec.Struct](request: Request) -> Request:
    """Return a request after checking that its fields are within their limits."""
    validate_fields(request)
    return request
