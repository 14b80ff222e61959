"""Describe what would happen to a client if an admin's change took away some access.

An *effect* is the end of a sentence about the client, such as "would be revoked". It is "" if
nothing would happen. A *need* is a permission that a client has used. It consists of an action and
a name, such as resolving the service "orders" (see ``auth.needs``). An action is a pair of a
request kind and the verb that describes it in messages.
"""

from waypost._protocol.access.credentials import ANYONE
from waypost._protocol.access.identities import (
    OPERATOR,
    Grants,
    Identity,
    covers_service,
    may_register,
)
from waypost._protocol.access.key_names import quoted_key
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import CloseLockSession, DropKey, ReadKey
from waypost._server.catalog.permissions import may
from waypost._server.catalog.request_permissions import may_request
from waypost._server.features.access.access_loss import Loss
from waypost._server.registry.auth import needs
from waypost._server.registry.auth.needs import Need
from waypost._server.registry.auth.seen_clients import NO_TLS, SeenClient
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.views.filtered_catalog import FilteredCatalog


class LossEffects:
    """Finds the effects of one loss of access on the clients of this node."""

    def __init__(self, registry: NodeRegistry, loss: Loss) -> None:
        self._registry = registry
        self._node = registry.node
        self._clients = registry.connection_tracker.clients
        self._loss = loss
        self._lost_needs: dict[tuple[str, Need], bool] = {}
        """The cached results of ``_is_lost``, because many clients share an identity."""

    def on_client(self, client: SeenClient) -> str:
        """Return the first effect on a client, or "" if there is none."""
        return (
            self._of_new_mode(client)
            or self._of_ended_credential(client)
            or self._of_reduced_grants(client)
        )

    def on_identity(self, identity: str, used: list[Need]) -> str:
        """Return the first effect on an identity that loses grants and has the needs ``used``."""
        before, after = self._loss.grants[identity]
        if after is None:
            return "would be revoked"
        # The client's names would stand for other services and keys, whatever the grants allow.
        if before.namespace != after.namespace:
            return "would move to another namespace"

        for need in used:
            if (identity, need) not in self._lost_needs:
                self._lost_needs[identity, need] = self._is_lost(identity, need)
            if self._lost_needs[identity, need]:
                return _describe_lost(need)
        return ""

    def _of_new_mode(self, client: SeenClient) -> str:
        """Return an effect if the new security mode would refuse the client's connection."""
        new_mode = self._loss.new_mode
        is_unsecured = new_mode == "enforced" and self._clients.is_unsecured(client)
        # Both "mixed" and "enforced" mode require TLS. The value is "" if the mode stays the same.
        lacks_tls = new_mode and client.insecure_reason == NO_TLS
        if not (is_unsecured or lacks_tls):
            return ""

        # A client without a token gets the grants of ANYONE. Whether they suffice is unknown,
        # because the needs of such a client are not recorded before the grants are enforced.
        if client.identity == ANYONE and ANYONE in self._node.catalog.identities.by_name:
            return f"would be refused, unless it has TLS and the grants of {ANYONE!r} suffice"
        return "would be refused"

    def _of_ended_credential(self, client: SeenClient) -> str:
        """Return an effect if the client uses a fingerprint, secret or token that ends."""
        loss = self._loss
        if loss.fingerprint and client.fingerprint == loss.fingerprint:
            return "uses the previous fingerprint"
        if loss.ends_secret and client.identity == OPERATOR:
            return "uses the cluster secret"
        if client.token_hash not in loss.tokens:
            return ""

        change = loss.grants.get(client.identity)
        is_revoked = change is not None and change.after is None
        logs_in_with_jwt = bool(rule_name_of(client.identity))
        if logs_in_with_jwt and not is_revoked:
            # Only the claims of the old rule are stored, so the next login cannot be predicted.
            return "would need a new login, which fails unless a rule accepts its JWT"
        return "uses a token that ends"

    def _of_reduced_grants(self, client: SeenClient) -> str:
        """Return an effect if the client has used a grant that its identity loses."""
        if client.identity not in self._loss.grants or client.needs is None:
            return ""

        used = client.needs.all()
        if effect := self.on_identity(client.identity, used):
            return effect
        before, after = self._loss.grants[client.identity]
        return self._lost_call(used, before, after or Grants())

    def _lost_call(self, used: list[Need], before: Grants, after: Grants) -> str:
        """Return an effect if a client resolves a service whose mutual TLS would now refuse it."""
        for action, service in used:
            if action != needs.RESOLVE or service not in self._node.catalog.enforced:
                continue
            if covers_service(before.calls, service) and not covers_service(after.calls, service):
                return f"could no longer call {service!r}"
        return ""

    def _is_lost(self, identity: str, need: Need) -> bool:
        """Return True if an identity's grants allow a need before the loss, but not after it.

        A need to list services or keys is lost if any existing one would no longer be visible.
        """
        action, name = need
        all_sites = self._registry.unfiltered.across_sites()
        parts: list[Need] = [need]
        if action == needs.LIST:
            parts = [(needs.RESOLVE, service) for service in all_sites.catalog.service_names()]
        elif action == needs.READ_KEYS:
            keys = [name, *(pair.key for pair in self._node.catalog.keys.under(name))]
            parts = [(needs.READ_KEY, key) for key in keys]

        old_grants, new_grants = self._loss.grants[identity]
        before = FilteredCatalog(all_sites, Identity(identity, old_grants, generation=0))
        after = FilteredCatalog(all_sites, Identity(identity, new_grants or Grants(), generation=0))
        return any(not _allows(after, part) and _allows(before, part) for part in parts)


def _describe_lost(need: Need) -> str:
    action, name = need
    _, verb = action
    if action in (needs.READ_KEY, needs.READ_KEYS, needs.WRITE_KEY):
        return f"could no longer {verb} {quoted_key(name)}".rstrip()
    return f"could no longer {verb} {name!r}" if name else f"could no longer {verb}"


def _allows(catalog: FilteredCatalog, need: Need) -> bool:
    """Return True if the identity for which a catalog is filtered has the permission ``need``.

    Permissions on keys and locks are defined for commands, so a sample command is tested for them.
    """
    identity = catalog.identity
    action, name = need
    match action:
        case needs.RESOLVE:
            return catalog.allows(name)
        case needs.REGISTER:
            return identity.grants.admin or may_register(identity.grants, name)
        case needs.READ_KEY:
            return may(identity, ReadKey(name))
        case needs.WRITE_KEY:
            return may(identity, DropKey(name))
        case needs.LOCK:
            return may(identity, CloseLockSession(name))
        case _:
            request_kind, _ = action
            return may_request(identity, request_kind, name)
