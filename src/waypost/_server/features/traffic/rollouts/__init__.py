"""Rollouts, which judge a canary. ``catalog/routing/rollouts.py`` decides which version is one.

``operations`` handles an operator's requests, and ``controller`` connects the other modules to a
node. ``external_checks`` and ``notifications`` call the webhooks. The rest performs no I/O:

- ``progress`` collects the observations of a canary, with ``timers``, ``canary_share`` and
  ``restart_comparison``. ``waiting`` finds what delays its step.
- ``decisions`` decides on the next step and on the verdict, which ``verdicts`` describes.
- ``fleet`` follows the instances, and ``samples`` labels their calls.
- ``witnesses`` combines the reports of the callers and the providers, using ``strengths``.
  ``testimonies`` judges their plain counts of errors.
- ``comparison`` groups one reporter's calls into ``rounds``, which ``outcomes`` and ``latency``
  test for the faults in ``signals``. The statistics are in ``evidence``, ``joint_evidence`` and
  ``cold_start``.
- ``failures`` finds a broken version in too few calls for those statistics.

Every node collects evidence in memory, but only the coordinator writes a decision. That write and
an operator's are both conditional on the rule's revision, so neither can undo the other.
"""
