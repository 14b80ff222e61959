"""Check the incarnations that clients request for their instances.

An *incarnation* is a number that distinguishes the processes that use the same instance id. The
higher one supersedes the lower one.

Usually the catalog chooses an incarnation from a counter, ``catalog.serial``, which never repeats a
number. A client requests that incarnation when it registers again. After a data loss, clients may
therefore request incarnations that the counter has not reached.
"""

from waypost._protocol.native.commands import Refused
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid, Superseded
from waypost.model import InstanceId

INCARNATION_MAX = 2**53 - 1
"""The highest valid incarnation. The catalog refuses a request for a higher one.

All JSON parsers represent integers up to this value exactly (RFC 8259, section 6).
"""
REQUESTED_MAX = 2**52
"""The highest value to which a client's request may raise the counter.

The upper half of the range stays free, so that a client cannot exhaust the counter. Before a
registration enters the log, ``prepare_takeover`` lets the catalog choose instead of a higher value.
"""


def accept_requested(catalog: Catalog, incarnation: int) -> Refused | None:
    """Advance the counter for a requested incarnation if necessary, or refuse an invalid one."""
    if 0 < incarnation <= catalog.serial:  # The counter has already reached this number.
        return None
    if not 0 < incarnation <= INCARNATION_MAX:
        return Refused(
            Invalid.code,
            f"The incarnation must be between 1 and {INCARNATION_MAX}, but it is {incarnation}. "
            "Omit it to get a new incarnation.",
        )

    if catalog.isolates_tenants:
        # All identities of a secured registry share the counter, so one client must not make it
        # jump. Skip only the next number, which may be the one that the client has requested.
        catalog.next_serial()
    else:
        catalog.serial = incarnation
    return None


def superseded(instance_id: InstanceId, requested: int, current: int) -> Refused:
    """Build the error for a command that refers to an outdated incarnation of an instance."""
    return Refused(
        Superseded.code,
        f"Incarnation {requested} of the instance {instance_id!r} was superseded by incarnation "
        f"{current}. Stop this process, or register without an incarnation to take over the id.",
    )
