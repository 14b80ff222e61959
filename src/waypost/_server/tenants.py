"""Divide a limited resource among tenants, and a tenant's part among its subjects.

A *tenant* is a static identity, or a trust rule with all of its subjects. The clients without a
token form one more tenant, whose subjects are their addresses. The *account* that a use counts
toward is therefore an identity's name, or the result of ``account_at``.

Shares follow the dynamic threshold of Choudhury and Hahne ("Dynamic Queue Length Thresholds for
Shared-Memory Packet Switches", 1998): a party may hold no more than it leaves free. One tenant can
thus take half of a resource, the next a quarter, and so on, and no number of tenants has to be
configured. The same rule divides the part of a tenant among its subjects.
"""

from typing import Final

from waypost._protocol.trust_rules import rule_name_of

_NO_TOKEN: Final = "*"
"""The suffix of the accounts without a token, which is not a valid name for a trust rule."""


def tenant_of(account: str) -> str:
    """Return a key that is equal for all accounts that one party may be able to create."""
    rule = rule_name_of(account)
    return f"@{rule}" if rule else account


def account_at(network: str) -> str:
    """Return the account of the clients without a token at an address or in a network."""
    return f"{network}@{_NO_TOKEN}"


def fair_room(free: int, held: int) -> int:
    """Return how many of the ``free`` units a party may take if it already has ``held`` units."""
    return max(0, (free - held + 1) // 2)


class SharedLimit:
    """The use of one resource by all accounts."""

    __slots__ = ("_by_account", "_by_tenant", "_capacity", "_per_tenant", "total")

    def __init__(self, capacity: int | None = None, *, per_tenant: int | None = None) -> None:
        """``capacity`` limits all tenants together, and ``per_tenant`` limits each of them."""
        assert capacity is not None or per_tenant is not None
        self._capacity, self._per_tenant = capacity, per_tenant
        self._by_tenant: dict[str, int] = {}
        self._by_account: dict[str, int] = {}
        self.total = 0

    def room(self, account: str) -> int:
        """Return the number of further units that an account may take."""
        tenant = tenant_of(account)
        held, rooms = self._by_tenant.get(tenant, 0), []
        if self._capacity is not None:
            rooms.append(fair_room(self._capacity - self.total, held))
        if self._per_tenant is not None:
            rooms.append(max(0, self._per_tenant - held))
        room = min(rooms)
        return room if tenant == account else fair_room(room, self._by_account.get(account, 0))

    def add(self, account: str, count: int = 1) -> None:
        """Count units without checking the limit, or release them if ``count`` is negative."""
        self.total += count
        for held, key in ((self._by_account, account), (self._by_tenant, tenant_of(account))):
            held[key] = held.get(key, 0) + count
            if not held[key]:
                del held[key]

    def largest(self) -> str:
        """Return the largest account of the largest tenant, which a full cache evicts first."""
        tenant = max(self._by_tenant, key=self._by_tenant.__getitem__)
        accounts = (each for each in self._by_account if tenant_of(each) == tenant)
        return max(accounts, key=self._by_account.__getitem__)
