"""The commands about instances, their sessions and health checks, and the nodes that they run on.

A record combines three inputs, so readers need not know about any of them:

1. The provider's last registration has the provided values (``registrations``).
2. An operator's override takes precedence over those (``overrides``). The result is the *declared*
   values.
3. The record's health is the worst of the declared health, the instance's own checks and those of
   its node (``checks``).

"Node" here means a machine that instances run on, and not a server of the registry. ``crashes`` is
about the instances that were removed without a request. An instance from a restored backup is
unconfirmed until something shows that it still runs.
"""
