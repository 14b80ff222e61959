"""The distribution of calls among instances, and the traffic that clients report.

``routing`` stores the splits between versions, and ``rollouts`` changes them step by step.
``reports`` receives the consumers' counts, which ``store`` retains and ``views`` presents.
``load_rounds`` turns the providers' load into weights. Reports are relayed outside the log.

``reports`` relies on ``report_validation``, ``known_versions``, ``report_cost``, ``report_limits``,
``report_relay`` and ``clock``. ``store`` consists of ``slots``, ``series`` and ``provider_excess``.
``instance_calls`` keeps an ``attempt_history`` for each instance, which ``instance_faults`` judges.
``worst_routes`` selects an overview from ``failing_routes``.

Every source counts in a ``Tally`` (``_protocol/reports/tally.py``). The store keeps the consumers'
side and the providers apart, and ``merging`` subtracts their ``sums``, so that a call counts once.
"""
