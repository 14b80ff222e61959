"""Build the error for a client that has reached a limit of its account or its tenant."""

from typing import Final

from waypost._server.tenants import describe, tenant_of
from waypost.errors import Overloaded

USE_ANOTHER_NODE: Final = "use another node"
"""The remedy for a limit that an operator cannot raise."""


def limit_reached(
    account: str,
    resource: str,
    limit: int,
    *,
    tenant_has_room: bool,
    is_node_wide: bool = False,
    remedy: str = USE_ANOTHER_NODE,
    wait_s: float = 1.0,
) -> Overloaded:
    """Build the error for a limit.

    An example is "The identity 'pay' has reached its limit of 64 watches on this node."

    Args:
        account: The identity or address whose request is refused.
        resource: The name of the resource, such as "watches".
        limit: The number of units that are allowed.
        tenant_has_room: Whether only this account has used up its share. The error then names the
            account instead of its tenant.
        is_node_wide: Whether ``limit`` applies to all tenants together.
        remedy: The alternative to a later retry, as the end of a sentence.
        wait_s: How long the client should wait before it retries.
    """
    tenant = tenant_of(account)
    if is_node_wide:
        problem = f"its share of the {limit} {resource} of this node"
    elif tenant_has_room:
        problem = (
            f"its share of the {limit} {resource} that {describe(tenant)} may have on this node"
        )
    else:
        problem = f"its limit of {limit} {resource} on this node"

    party = describe(account if tenant_has_room else tenant, "The")
    return Overloaded(
        f"{party} has reached {problem}. Retry later, or {remedy}.", retry_after=wait_s
    )
