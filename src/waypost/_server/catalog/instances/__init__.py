"""The commands about instances, their sessions and health checks, and the nodes that they run on.

A record combines three inputs, so readers need not know about any of them:

1. The *provided* values are the provider's last registration (``registrations``).
2. The *declared* values are the provided ones with the *override*, an operator's values that take
   precedence (``overrides``).
3. The record's health is the worst of the declared health, the instance's own checks and those of
   its node (``checks``).

"Node" here means a machine that instances run on, and not a server of the registry. An instance
that was removed without a request has *crashed* (``crashes``). One from a restored backup is
unconfirmed until something shows that it still runs.
"""
