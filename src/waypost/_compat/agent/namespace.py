"""Track an agent's default namespace, and discard the state that belongs to an earlier one.

A client can use a short service name such as "web", and the node looks that name up in the default
namespace. The agent's cache of responses and its journal of registrations keep the short names.
After a change of the namespace, "web" would mean another service, so the old entries must be
discarded.
"""

import logging

from waypost._compat.agent.cache import Cache, Origin
from waypost._compat.agent.journal import Journal

log = logging.getLogger("waypost.agent")


class AgentNamespace:
    """The default namespace for an agent's clients. It applies unless a client's token has one.

    The operator can configure it. Otherwise it is the namespace of the identity that the agent's
    own token belongs to, which is unknown until a node reports it.
    """

    def __init__(self, configured: str, token_hash: bytes, cache: Cache, journal: Journal) -> None:
        """Start with the ``configured`` namespace, which is "" if the operator has set none.

        ``token_hash`` is the hash of the agent's token.
        """
        self._configured = configured

        # The namespace, or "" if the agent has none or no node has reported it yet.
        self.name = configured

        self._token_hash = token_hash
        self._cache = cache
        self._journal = journal
        self._has_warned = False

        if configured:
            self._use_configured()
        elif cache.origin and cache.origin.namespace and cache.origin.token_hash != token_hash:
            # The cache was filled in a namespace that did not come from the current token, so the
            # namespace may have changed. Do not wait for a node to confirm that: if all nodes are
            # down, the agent would answer with the old namespace's services in the meantime.
            cache.revoke_all()

    def learn(self, identity_namespace: str) -> None:
        """Use the namespace that a node reports for the agent, unless one is configured."""
        if self._configured:
            self._use_configured()
        else:
            self._use(Origin(identity_namespace, self._token_hash))

    def _use_configured(self) -> None:
        """Use the configured namespace, which does not depend on the agent's token."""
        self._use(Origin(self._configured, token_hash=None))

    def _use(self, origin: Origin) -> None:
        """Switch to ``origin.namespace``. The cache and the journal drop what belongs to others."""
        self.name = origin.namespace
        self._cache.set_origin(origin)
        self._journal.use_namespace(self.name)

    def warn_if_foreign(self, identity_namespace: str) -> None:
        """Warn once if the namespace is not that of the agent's identity, which breaks DNS."""
        if self.name != identity_namespace and not self._has_warned:
            self._has_warned = True
            log.warning(
                "The agent uses the namespace %r, but its identity does not, so DNS refuses the "
                "services there unless a grant names them. Create the agent's identity with "
                "'waypost allow NAME --agent MACHINE --namespace %s'.",
                self.name,
                self.name,
            )
