"""The traffic that clients report, and the distribution of calls among versions and instances.

A traffic report takes these steps, none of which involves the log:

1. ``Traffic.accept`` in ``reports`` validates it, and relays it to all peers. A gateway knows only
   addresses, so ``gateway_reports`` first finds the instances behind them.
2. On every node, ``store`` adds it to the sums of its slots, which ``views`` presents.
3. ``call_health``, ``instance_calls``, ``failing_routes`` and ``last_calls`` look for failing
   services, faulty instances, failing routes and idle instances. The diagnostics show them.
4. The package ``rollouts`` compares a canary with the old version, and changes the routing rule.

``routing`` stores the rules, and ``load_rounds`` turns the providers' load into weights.

Terms:

- A reporter's kind, such as "provider" or "tcp", is a ``TrafficSource``, and is called the source
  in the APIs.
- A report has one row of counts for each instance that was called.
- The consumers (``called``) and the providers (``served``) are two *sides*, which may both report
  the same attempt. Requests that only the providers report are *unaccounted*.
- A *slot* is a period of ten seconds, numbered by its start time divided by ``SLOT_S``. It is
  *closed* once all reports for it are due. The last three closed slots are the *traffic window*.
- An attempt is *overdue* once it has waited ``OVERDUE_S`` for a response. It counts as a request
  only when it ends.

Times in seconds are those of ``TrafficClock``, which never jumps.
"""
