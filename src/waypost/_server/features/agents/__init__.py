"""The registry's side of the agents, whose own process is in ``_compat/agent/``.

``sessions`` handles an agent's reports, ``machines`` adds and removes its machine, and ``survey``
reports the agents that are silent. ``machine_checks`` assigns checks to an agent and stores their
results, and ``change_summary`` tells an agent which cached services have changed.
"""
