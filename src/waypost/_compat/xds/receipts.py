"""Find out when an xDS client has accepted the current state of some resources.

A draining instance waits until its callers know that it is leaving. The node therefore requests a
``Receipt`` for the service's endpoints from each stream that subscribes to them.
"""

from collections.abc import Callable, Iterable


class Receipt:
    """A request to learn when a client has accepted the current state of some resources.

    The receipt stays in the ``pending`` set until it is confirmed or withdrawn. Only a confirmation
    calls ``done``.
    """

    __slots__ = ("_done", "_pending", "is_confirmed", "names", "unread")

    def __init__(
        self, names: Iterable[str], pending: "set[Receipt]", done: Callable[[], None]
    ) -> None:
        self.names = set(names)
        self.unread = self.names.copy()
        """The names whose resources have not been looked up since the request."""
        self.is_confirmed = False
        self._pending = pending
        self._done = done
        pending.add(self)

    def confirm(self) -> None:
        self.is_confirmed = True
        self.withdraw()
        self._done()

    def withdraw(self) -> None:
        self._pending.discard(self)


class Receipts:
    """The pending receipts of one subscription.

    A receipt is confirmed once all of its resources have been looked up again, and the client has
    acknowledged any response that resulted.
    """

    __slots__ = ("_pending", "rejected")

    def __init__(self) -> None:
        self._pending: set[Receipt] = set()
        self.rejected: set[str] = set()
        """The subscribed names whose latest response the client has rejected."""

    def request(self, names: Iterable[str], done: Callable[[], None]) -> Receipt:
        """Add a receipt that calls ``done`` once the client has accepted these resources."""
        return Receipt(names, self._pending, done)

    def note_looked_up(self, name: str) -> None:
        for receipt in self._pending:
            receipt.unread.discard(name)

    def note_dropped(self, names: set[str]) -> None:
        """Stop waiting for the resources from which the client has unsubscribed."""
        self.rejected -= names
        for receipt in self._pending:
            receipt.unread -= names

    def confirm_accepted(self) -> None:
        """Confirm the receipts whose resources the client has accepted or no longer uses.

        The caller must ensure that the client has answered every response.
        """
        for receipt in list(self._pending):
            if not receipt.unread and receipt.names.isdisjoint(self.rejected):
                receipt.confirm()

    def confirm_all(self) -> None:
        """Confirm every receipt, whatever the state of its resources."""
        for receipt in list(self._pending):
            receipt.confirm()
