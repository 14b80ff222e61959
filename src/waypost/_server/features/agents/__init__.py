"""The registry's side of the agents, whose own process is in ``_compat/agent/``.

An agent's report is its heartbeat, and takes these steps:

1. ``AgentOperations.report`` in ``sessions`` receives it, and ``machines`` decides whether the
   sender may have its machine's name.
2. The report renews the *agent session*, which is the machine's TTL check ``serfHealth``.
3. The response has a version of the machine's instances and checks. If that has changed, the agent
   lists them through ``machine_checks``. It runs those checks, and sends their results there.

``survey`` reports the agents that are down.
"""
