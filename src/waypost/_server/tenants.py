"""Divide a limited resource among tenants, and a tenant's part among its subjects.

Each use of a resource counts toward the *account* of a client, and each account belongs to a
tenant. There are three kinds of tenant:

- A static identity, which an admin has created with a token, is a tenant with a single account.
- A trust rule lets many workloads log in, one for each subject of a JWT. The rule is one tenant,
  and each subject has an account.
- The clients without a token form one tenant, with an account for each address. Where no token is
  needed, each address is a tenant of its own instead.

The names have these forms:

====================================== ============= ============
Client                                 Account       Tenant
====================================== ============= ============
A static identity                      ``NAME``      ``NAME``
A subject of a trust rule              ``NAME@RULE`` ``@RULE``
No token                               ``ADDRESS@*`` ``@*``
No token, where none is needed         ``ADDRESS@``  ``ADDRESS@``
====================================== ============= ============

Shares follow the dynamic threshold of Choudhury and Hahne ("Dynamic Queue Length Thresholds for
Shared-Memory Packet Switches", 1998): a tenant may hold no more than it leaves free. One can thus
take half of a resource, the next a quarter, and so on, and no number of tenants has to be
configured. The same rule divides the part of a tenant among its subjects.

``design/threats.md`` says which resources are divided. Diagnostic lists and caches that can be
rebuilt are not.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from waypost._base.protocol.access.trust_rules import rule_name_of

_NO_TOKEN: Final = "*"  # The suffix of accounts without a token. No trust rule can have this name.


def tenant_of(account: str) -> str:
    """Return the name of the tenant that an account belongs to."""
    if "@" not in account:  # Every write passes here, and most have a static identity.
        return account
    rule = rule_name_of(account)
    return f"@{rule}" if rule else account


def account_at(network: str, *, is_tenant: bool = False) -> str:
    """Return the account of the clients without a token at an address or in a network.

    Where nobody needs a token, ``is_tenant`` makes each address a tenant of its own.
    """
    return f"{network}@{'' if is_tenant else _NO_TOKEN}"


def is_address(account: str) -> bool:
    """Return True if an account is a result of ``account_at``."""
    return account.endswith(("@", f"@{_NO_TOKEN}"))


def describe(account_or_tenant: str, article: str = "the") -> str:
    """Return the name of an account or a tenant, for use in an error message."""
    name, at, rule = account_or_tenant.partition("@")
    if at and rule in ("", _NO_TOKEN):
        noun = f"address {name}" if name else "group of clients without a token"
    else:
        noun = f"identity {account_or_tenant!r}" if name else f"trust rule {rule!r}"
    return f"{article} {noun}"


def fair_room(free: int, held: int) -> int:
    """Return how many of the ``free`` units a tenant or an account with ``held`` units may take."""
    # It may take another unit while it holds fewer than are free. Each unit that it takes narrows
    # that difference by two.
    return max(0, (free - held + 1) // 2)


def in_turns[T](
    items: Iterable[T], account_of: Callable[[T], str], size_of: Callable[[T], int] = lambda _: 1
) -> list[T]:
    """Order a list so that its tenants advance at equal rates, and so do the subjects of each.

    For example, items of the tenants A, A, A, B, B are returned as A, B, A, B, A if their sizes are
    equal. The items of one account keep their order.
    """

    def interleaved(queue: Iterable[T], group_of: Callable[[T], str]) -> list[T]:
        """Sort the items by how much their group has been served once the item is done."""
        served = Counter[str]()

        def finish_of(item: T) -> int:
            group = group_of(item)
            served[group] += size_of(item)
            return served[group]

        # The key is a running total. That works because ``sorted`` computes each key exactly once,
        # in the order of the input.
        return sorted(queue, key=finish_of)

    # The second sort keeps the order within each tenant that the first one has produced.
    fair_to_accounts = interleaved(items, account_of)
    return interleaved(fair_to_accounts, lambda item: tenant_of(account_of(item)))


class SharedLimit:
    """The use of one resource by all accounts."""

    __slots__ = ("_accounts", "_by_tenant", "_capacity", "_per_tenant", "total")

    def __init__(self, capacity: int | None = None, *, per_tenant: int | None = None) -> None:
        """Set the limits.

        ``capacity`` limits all tenants together, and ``per_tenant`` limits each of them.
        """
        assert capacity is not None or per_tenant is not None
        self._capacity = capacity
        self._per_tenant = per_tenant
        self._by_tenant: dict[str, int] = {}

        # The number of units that each account uses, by tenant.
        self._accounts: dict[str, dict[str, int]] = {}

        self.total = 0

    def held(self, account: str) -> int:
        """Return the number of units that an account has."""
        return self._accounts.get(tenant_of(account), {}).get(account, 0)

    def held_by_tenant(self, tenant: str) -> int:
        """Return the number of units that all accounts of a tenant have."""
        return self._by_tenant.get(tenant, 0)

    def room(self, account: str) -> int:
        """Return the number of further units that an account may take."""
        tenant = tenant_of(account)
        room = self.room_of_tenant(tenant)
        # An account that is its own tenant has no other subjects to leave room for.
        return room if tenant == account else fair_room(room, self.held(account))

    def has_room(self, account: str) -> bool:
        """Return True if a unit is free for an account. The account "" is exempt from shares."""
        if account:
            return self.room(account) > 0
        return self._capacity is None or self.total < self._capacity

    def room_of_tenant(self, tenant: str) -> int:
        """Return the number of further units that the accounts of a tenant may take together."""
        held = self._by_tenant.get(tenant, 0)
        capacity = self._capacity
        limit = self._per_tenant
        if capacity is None:
            assert limit is not None
            return max(0, limit - held)

        room = fair_room(capacity - self.total, held)
        return room if limit is None else max(0, min(room, limit - held))

    def take(self, account: str) -> bool:
        """Count one unit and return True, unless the account has no room."""
        has_room = self.room(account) > 0
        if has_room:
            self.add(account)
        return has_room

    def add(self, account: str, count: int = 1) -> None:
        """Count units without checking the limit, or release them if ``count`` is negative."""
        self.total += count
        tenant = tenant_of(account)

        accounts = self._accounts.get(tenant)
        if accounts is None:
            accounts = {}
            self._accounts[tenant] = accounts

        # Accounts and tenants without units are removed, so that the tables stay small.
        held = accounts.get(account, 0) + count
        if held:
            accounts[account] = held
        else:
            accounts.pop(account, None)

        if accounts:
            self._by_tenant[tenant] = self._by_tenant.get(tenant, 0) + count
        else:
            del self._accounts[tenant]
            self._by_tenant.pop(tenant, None)

    def largest(self, tenant: str) -> str:
        """Return the largest account of a tenant."""
        accounts = self._accounts[tenant]
        return max(accounts, key=accounts.__getitem__)


class FairQueue[T]:
    """A queue of distinct items in which tenants take turns, and so do a tenant's subjects."""

    __slots__ = ("_tenants",)

    def __init__(self) -> None:
        # The items by tenant and then by account. The innermost dict serves as an ordered set. On
        # each level, the first key has the next turn. Empty accounts and tenants are removed.
        self._tenants = OrderedDict[str, OrderedDict[str, OrderedDict[T, None]]]()

    def __bool__(self) -> bool:
        return bool(self._tenants)

    def push(self, account: str, item: T) -> None:
        """Queue an item behind the others of its account, unless it is already among them."""
        tenant = tenant_of(account)
        try:
            self._tenants[tenant][account][item] = None
        except KeyError:  # The account has no items yet.
            self._tenants.setdefault(tenant, OrderedDict())[account] = OrderedDict({item: None})

    def pop(self, limit: SharedLimit | None = None) -> T | None:
        """Remove and return the next item, or None if there is none.

        With a ``limit``, skip the accounts that have no room.
        """
        for tenant, accounts in self._tenants.items():
            if limit is not None and not limit.room_of_tenant(tenant):
                continue

            # Each skipped account holds some units, so the limit also bounds this search.
            for account, items in accounts.items():
                if limit is not None and not limit.room(account):
                    continue

                item, _ = items.popitem(last=False)

                # The account and its tenant have had their turn, so they move to the back.
                if items:
                    accounts.move_to_end(account)
                else:
                    del accounts[account]
                if accounts:
                    self._tenants.move_to_end(tenant)
                else:
                    del self._tenants[tenant]
                return item
        return None

    def drain(self) -> Iterator[T]:
        """Remove and yield the items of one tenant after another, and likewise of its subjects.

        Each tenant moves to the back when its turn begins. If the caller stops early because its
        time is up, the next call therefore begins with the next tenant. Items that an account adds
        during its own turn wait for the next call.
        """
        # The dictionaries change while they are drained, so the loops cannot iterate over them.
        # Each loop instead takes the front entry, as many times as there were entries at its start.
        for _ in range(len(self._tenants)):
            tenant, accounts = next(iter(self._tenants.items()))
            self._tenants.move_to_end(tenant)

            for _ in range(len(accounts)):
                account, items = next(iter(accounts.items()))
                accounts.move_to_end(account)

                for _ in range(len(items)):
                    if len(items) > 1:
                        item, _ = items.popitem(last=False)
                    else:  # ``remove`` also deletes the emptied account, and an emptied tenant.
                        item = next(iter(items))
                        self.remove(account, item)
                    yield item

    def remove(self, account: str, item: T) -> None:
        """Remove an item that is in the queue."""
        tenant = tenant_of(account)
        accounts = self._tenants[tenant]
        del accounts[account][item]
        if not accounts[account]:
            del accounts[account]
        if not accounts:
            del self._tenants[tenant]

    def clear(self) -> None:
        self._tenants.clear()
