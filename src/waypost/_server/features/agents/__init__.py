"""The registry's side of the agents, whose own process is in ``_compat/agent/``.

An agent regularly sends a *report*, which ``AgentOperations.report`` in ``sessions`` handles.
``machines`` decides whether the sender may have its machine's name. The report then renews the
*agent session*, which is the machine's TTL check ``serfHealth``. If the response shows that the
machine's *listing* (its instances and checks) has changed, the agent asks ``machine_checks`` for
it. It runs those checks, and sends their results there.
"""
