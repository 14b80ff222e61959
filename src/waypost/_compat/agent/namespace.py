"""Track an agent's default namespace, and discard the state that belongs to an earlier one.

The nodes translate the names, so the cache and the journal contain the short names of the clients.
These names would refer to other services after a change of the namespace.
"""

import logging

from waypost._compat.agent.cache import Cache
from waypost._compat.agent.cache_file import Origin
from waypost._compat.agent.journal import Journal

log = logging.getLogger("waypost.agent")


class AgentNamespace:
    """The namespace of the clients whose own token has none."""

    def __init__(self, configured: str, token_hash: bytes, cache: Cache, journal: Journal) -> None:
        """Start with the ``configured`` namespace.

        If that is "", the agent uses the namespace of its own identity, which a node reports later.
        ``token_hash`` is the hash of the agent's token.
        """
        self.name = self._configured = configured
        """The namespace, or "" if the agent has none or no node has reported it yet."""
        self._token_hash = token_hash
        self._cache = cache
        self._journal = journal
        self._has_warned = False

        if configured:
            # The configured namespace wins, so apply it at once.
            self.learn(identity_namespace="")
        elif cache.origin and cache.origin.namespace and cache.origin.token_hash != token_hash:
            # Another token may have another namespace, and an outage would hide that.
            cache.revoke_all()

    def learn(self, identity_namespace: str) -> None:
        """Apply the namespace that a node has reported for the agent's identity."""
        self.name = self._configured or identity_namespace
        self._cache.set_origin(Origin(self.name, None if self._configured else self._token_hash))
        self._journal.use_namespace(self.name)

    def warn_if_foreign(self, identity_namespace: str) -> None:
        """Explain once why DNS will refuse names, because a DNS reply cannot."""
        if self.name != identity_namespace and not self._has_warned:
            self._has_warned = True
            log.warning(
                "The agent uses the namespace %r, but its identity does not, so DNS refuses the "
                "services there unless a grant names them. Create the agent's identity with "
                "'waypost allow NAME --agent MACHINE --namespace %s'.",
                self.name,
                self.name,
            )
