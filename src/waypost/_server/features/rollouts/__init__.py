"""Judge a canary, and move its rollout through the steps.

A version becomes a canary when it registers, in ``catalog/routing/rules.py``. The way from a
traffic report to its verdict is this:

1. ``controller`` keeps a ``Progress`` for each canary, and passes it the reports.
2. ``progress`` keeps the time, the restarts and the calls, which ``samples`` labels.
3. ``witnesses`` has one ``Comparison`` of the two versions for each reporter. ``comparison`` counts
   the bad calls, and ``evidence`` has the statistics that weigh them.
4. About once a second, ``decide`` in ``decisions`` returns the next routing rule: a further step,
   an acceptance, or a rollback. ``holds`` has the times, and ``explanations`` the words.
5. ``controller`` writes that rule to the log, and the consumers follow it.
6. ``readiness_of`` in ``readiness`` gives the verdict to a deploy or ``waypost run``, which poll.

Every node collects evidence in memory, but only the coordinator writes a decision. That write and
an operator's (``operations``) are both conditional on the rule's revision, so neither can undo the
other.

Terms:

- The *fleet* is the service's instances at one time.
- A rollout's *callers* are the tenants that had called the service before its canary began.
- Each tenant counts as one witness at most, and so do all providers together. By default, the
  callers are witnesses. If the plan names witnesses, no other consumer is one.
- A *signal* is one kind of fault, such as errors or hangs, and a *bad call* is one that has it.
- The *strength* of the evidence for a signal has three levels. A *suspicion* makes the steps last
  longer. A *doubt* extends the canary until a proof is possible. Both keep it from being labeled
  "passed". A *proof* fails it.
- An instance is *cold* until it has served enough calls to fill its caches and compile its code.
- Clients report their calls every few seconds. These *report intervals* are numbered.
"""
