"""Rollouts, which move a service's traffic to a new version in steps.

``operations`` handles an operator's requests, and ``controller`` connects the other modules to a
node. ``external_checks`` and ``notifications`` call the webhooks. The rest performs no I/O:

- ``progress`` decides on the next step, and ``transitions`` builds the routing rule for it.
- ``fleet`` follows the instances, and ``observation`` measures the time that reports cover.
- ``witnesses`` decides whose reports count.
- ``comparison`` compares the versions for one reporter, with the statistics in ``evidence``.
- ``verdicts`` describes the decisions.
- ``start`` builds the first rule, and ``automatic`` chooses the version if no operator does.
- ``cleanup`` updates the rule after the rollout has ended.
"""
