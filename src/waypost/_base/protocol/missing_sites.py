"""The error for a service whose instances may be at a site that the node has no data from."""

from collections.abc import Iterable

from waypost.errors import TooStale
from waypost.model import Record, is_resolvable


class MissingSites(TooStale):
    """The node knows no usable instance, but its copy of a remote site is missing or too old.

    The error has the code of ``TooStale``, so clients retry it and keep their caches.
    """

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field  # The comma-separated names of the sites whose link is down.

    def still_valid(self, cached: Iterable[Record]) -> list[Record]:
        """Return the cached records that this error does not contradict."""
        sites = self.field.split(",") if self.field else ()
        return [record for record in cached if record.site in sites or not is_resolvable(record)]
