"""Notice that an identity's grants have changed, which the catalog's history does not show.

A client learns from the hash code that a delta was incomplete. That fails if it has lost as many
instances as it has gained, so its deltas list all instances for a while after such a change.
"""

from collections import OrderedDict
from typing import Final

from waypost._base.protocol.access.identities import Grants, Identity
from waypost._compat.eureka.application_view import WINDOW_MS

# The most identities that are remembered, which bounds memory use if clients keep using new ones.
_IDENTITIES_MAX: Final = 4_096


class GrantChanges:
    def __init__(self) -> None:
        # The latest grants of each identity and the time until which they count as new. The least
        # recently seen identity is first.
        self._seen = OrderedDict[str, tuple[Grants, int]]()

    def is_recent(self, identity: Identity, now_ms: int) -> bool:
        """Record a request, and return True if its grants are new within the window of a delta."""
        grants, new_until_ms = self._seen.pop(identity.name, (identity.grants, 0))
        if grants != identity.grants:
            new_until_ms = now_ms + WINDOW_MS

        self._seen[identity.name] = identity.grants, new_until_ms
        if len(self._seen) > _IDENTITIES_MAX:
            self._seen.popitem(last=False)
        return now_ms < new_until_ms
