"""Rollouts and splits: judge a canary, and divide a service's calls among its versions.

A new version becomes a canary when it registers (``catalog/routing/rollouts.py``), or through
``operations``. It reaches its verdict in these steps:

1. ``controller`` keeps a ``Progress`` for each canary, and passes it the traffic reports.
2. ``progress`` keeps the time, the restarts (``fleet``) and the calls, which ``samples`` labels.
3. ``witnesses`` has one ``Comparison`` of the two versions for each reporter. ``comparison`` counts
   the bad calls of each ``Signal``, such as errors or hangs, and ``evidence`` has the statistics
   and their thresholds. Evidence has three strengths. A *suspicion* makes the steps last longer. A
   *doubt* extends the canary until a proof is possible. Both keep it from being labeled "passed".
   A *proof* fails it.
4. About once a second, ``decide`` in ``decisions`` returns the next routing rule: a further step,
   an acceptance, or a rollback. ``holds`` has the times, and ``explanations`` the words.
5. ``controller`` writes that rule to the log, and the consumers follow it.
6. ``readiness_of`` in ``readiness`` gives the verdict to a deploy or ``waypost run``, which poll.

Every node collects evidence in memory, but only the coordinator writes a decision. That write and
an operator's are both conditional on the rule's revision, so neither can undo the other.

Each tenant counts as one witness at most, and so do all providers together. By default, the
witnesses are the rollout's *callers*, the tenants that had called the service before its canary
began. If the plan names witnesses, no other consumer is one. Clients report every few seconds, and
``interval`` is the number of such a period.

The other modules:

- ``operations`` starts, pauses, resumes, aborts and promotes a rollout.
- ``routing`` reads and writes routing rules, and validates a split.
- ``external_checks`` posts the live status to a plan's ``check_url``, and ``notifications`` posts
  each change of the rule to its ``notify_url``. Both use ``transport/webhooks.py``.
- ``survey`` reports the problems, such as ``RolloutStuck``, and the metrics.

The parts in other layers:

- ``_base/protocol/routing/``: ``rollout_plan.py`` has a plan's fields, defaults and limits,
  ``rules.py`` the stored rule, ``rollouts.py`` the requests and the status, and ``preference.py``
  each version's share.
- ``catalog/routing/``: ``rules.py`` stores a rule, and ``rollouts.py`` changes a rollout's state.
- ``api/native/service_requests.py`` and ``api/rest/traffic.py`` receive the requests.
  ``api/native/lookups.py`` serves the lists, and ``api/rest/console/split.js`` shows a rollout.
- ``_client/registry.py`` has the public methods, and ``_client/rollouts.py`` follows a rollout.
- ``_cli/rollout.py``, ``_cli/split.py`` and ``_cli/ready.py`` are the commands.
- ``_apps/file/tables.py`` has the keys of a plan in a ``services.toml``.
"""
