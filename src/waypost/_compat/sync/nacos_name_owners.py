"""Decide which Waypost service stands for each service in a Nacos registry."""

from collections.abc import Iterable

from waypost._compat.nacos.names import NacosName
from waypost.model import ServiceName


class NameClaims:
    """The Nacos name that owns each Waypost service name.

    Nacos names are case-sensitive, but Waypost names are not, so ``orders`` and ``Orders`` compete
    for the Waypost name ``orders``. Only one of them, the *claimant*, gets this *plain* name. The
    other gets a *hashed* name, such as ``orders-3f9a2c71``. So does a Nacos name that has no plain
    form, for example because it is not valid in DNS.
    """

    def __init__(self) -> None:
        self._claimants: dict[ServiceName, NacosName] = {}

    def assign(self, names: Iterable[NacosName], *, keep: dict[ServiceName, NacosName]) -> None:
        """Choose the claimants anew among ``names``, except that the claimants in ``keep`` stay."""
        claimants = dict(keep)
        # The sorting makes the choice deterministic, and prefers lowercase letters.
        for name in sorted(names, key=lambda name: name.name, reverse=True):
            claimants.setdefault(name.plain, name)
        self._claimants = claimants

    def claimant_of(self, service: ServiceName) -> NacosName | None:
        return self._claimants.get(service)

    def service_of(self, name: NacosName) -> ServiceName:
        """Return the Waypost name for a Nacos name, which is the plain one if that is available."""
        claimant = self.claimant_of(name.plain)
        is_taken = claimant is not None and claimant != name
        return name.plain if name.plain and not is_taken else name.hashed
