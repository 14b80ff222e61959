"""Automatic rollouts, which move traffic to a new version and roll back if it is worse.

``comparison`` tests the versions against each other, and ``progress`` decides a rollout's next
state. Both are pure. ``controller`` feeds them a node's traffic reports, and writes the decisions.
"""
