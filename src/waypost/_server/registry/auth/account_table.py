"""Find the account that a client counts toward, and the counters of that account.

An *account* is the name of an identity or, for clients without a token, of a network. A ``Usage``
holds its counters. Accounts are grouped into *tenants*, which have limits (see ``tenants``). A
*principal* is the identity that an authenticated client acts as.
"""

from functools import lru_cache
from typing import Final
from weakref import WeakValueDictionary

from waypost._net.ip import is_loopback
from waypost._protocol.access.identities import sha256_of
from waypost._server.registry.auth.ledger import Ledger
from waypost._server.registry.auth.limits import Limits, Usage
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.node import Node
from waypost._server.tenants import account_at
from waypost._server.transport.allowed_addresses import network_of

_recent_sha256_of: Final = lru_cache(64)(sha256_of)
"""Hashes the tokens of deferred requests. A busy node defers many requests of few identities."""


class AccountTable:
    """The counters of the accounts on one node, or on an agent if ``node`` is None."""

    def __init__(self, limits: Limits, ledger: Ledger, node: Node | None) -> None:
        self.limits = limits
        self._ledger = ledger
        self._node = node
        self._by_identity: dict[str, Usage] = {}
        """The counters of identities, which are kept between their connections."""
        self._in_use: WeakValueDictionary[str, Usage] = WeakValueDictionary()
        """The counters from ``usage_of_account``, which vanish with their last reference."""

    def network_of(self, address: str) -> str:
        """Return the key that groups the clients at an address.

        An agent treats all loopback addresses as one, because a local program can use any of them.
        """
        return "127.0.0.1" if self._node is None and is_loopback(address) else network_of(address)

    def usage_of_client(self, principal: Principal | None, address: str) -> Usage | None:
        """Return the usage counters of a principal, or of the client's network if it has no token.

        Return None for an admin, because admins have no limits.
        """
        if principal is None or not principal.has_token:
            # Where a node needs no token, each network is a tenant of its own. In enforced mode
            # and on an agent, all clients without a token share the limits of one tenant.
            is_tenant = self._node is not None and not self._node.catalog.identities.is_enforced
            return self.usage_of_account(account_at(self.network_of(address), is_tenant=is_tenant))

        if principal.identity.grants.admin:
            return None

        account = principal.identity.name
        if account not in self._by_identity:
            self._forget_revoked()
            self._by_identity[account] = self._new_usage(account)
        return self._by_identity[account]

    def scheduler_account(self, token: str, address: str) -> str:
        """Return the account under which a request waits for its turn, before it is authenticated.

        The account is "" unless authentication is enforced.
        """
        if self._node is None:
            return ""
        identities = self._node.catalog.identities
        if not identities.is_enforced:
            return ""

        name = identities.by_token_hash.get(_recent_sha256_of(token)) if token else None
        return name or account_at(self.network_of(address))

    def usage_of_account(self, account: str) -> Usage:
        """Return the counters of an account, which exist only while they are in use."""
        usage = self._in_use.get(account)
        if usage is None:
            usage = self._new_usage(account)
            self._in_use[account] = usage
        return usage

    def _forget_revoked(self) -> None:
        """Drop the counters of revoked identities, once they outnumber the existing ones."""
        assert self._node is not None, "Only a node authenticates its clients."
        names = self._node.catalog.identities.by_name
        if len(self._by_identity) > 2 * len(names):
            self._by_identity = {
                name: usage for name, usage in self._by_identity.items() if name in names
            }

    def _new_usage(self, account: str) -> Usage:
        return Usage(account, self.limits, self._ledger)
