"""Remember how the target registry of a sync spells the name of each service.

Waypost's service names are case-insensitive, but some registries treat ``orderService`` and
``orderservice`` as different services. The sync must write its copies under the spelling that the
consumers in the target registry look up.
"""

from collections.abc import Iterable
from typing import Final

from waypost._compat.sync.entries import BackendEntry
from waypost.model import ServiceName

FORMER_SPELLINGS_MAX: Final = 1_024
"""The number of services without instances whose spelling is retained.

It is enough for the services that restart together, and uses about 200 KB.
"""


class Spellings:
    def __init__(self) -> None:
        self._current: dict[ServiceName, str] = {}
        self._former: dict[ServiceName, str] = {}
        """The spellings of services without instances, oldest first.

        They are retained because consumers still look such a service up by the same name.
        """

    def choose(
        self, name: ServiceName, *, copies: Iterable[BackendEntry], others: Iterable[BackendEntry]
    ) -> str:
        """Choose and remember the spelling of a service. Return "" if no spelling is known.

        The instances that are registered directly in the target decide. If there are none, the
        remembered spelling stays, and without one, the existing copies decide.

        Args:
            name: The service.
            copies: The service's entries in the target that this sync has written.
            others: The service's remaining entries in the target.
        """
        if name in self._former:
            self._current[name] = self._former.pop(name)

        remembered = self._current.get(name, "")
        direct = {entry.spelling for entry in others if not entry.source}
        if direct:
            spelling = remembered if remembered in direct else min(direct)
        elif remembered:
            spelling = remembered
        else:
            spelling = min((entry.spelling for entry in copies), default="")

        if spelling:
            self._current[name] = spelling
        return spelling

    def retire(self, name: ServiceName) -> None:
        """Move the spelling of a service that has no instances left to the former spellings."""
        if name in self._current:
            self._former[name] = self._current.pop(name)
            if len(self._former) > FORMER_SPELLINGS_MAX:
                oldest = next(iter(self._former))
                del self._former[oldest]
