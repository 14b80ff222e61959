"""The traffic that clients report: its figures, and the faults that it shows.

A report has one row of counts for each instance that was called. It takes these steps, none of
which involves the log:

1. ``Traffic.accept`` in ``reports`` validates it, and relays it to all peers. A gateway knows only
   addresses, so ``gateway_reports`` first finds the instances behind them.
2. On every node, ``store`` adds the counts to the ``sums`` of a *slot*, which is a period of ten
   seconds. The consumers (``called``) and the providers (``served``) are two *sides*, which may
   both report the same attempt, so ``slots`` keeps them apart.
3. Once all reports for a slot are due, ``store`` closes it. ``merging`` combines its two sides so
   that each call counts once, and the result becomes a point in the last hour's ``series``.
4. The last three closed slots are the *window*, from which ``window`` computes the current figures.
   ``views`` builds the responses and the metrics.

Four more modules get each report at once, and the diagnostics show what they find:

- ``call_health`` finds the services whose calls fail.
- ``instance_calls`` finds the faulty instances, by the rules in ``instance_faults``.
- ``failing_routes`` finds the routes that fail most.
- ``last_calls`` finds the instances that get no calls.

The rollouts get the reports through ``Traffic.on_counts``. The providers' load has reports of its
own, which ``load_rounds`` turns into weights.

The fields ``unaccounted`` and ``overdue`` are those of the APIs, which call a reporter's kind its
source. Times in seconds are those of ``TrafficClock``, which never jumps.
"""
