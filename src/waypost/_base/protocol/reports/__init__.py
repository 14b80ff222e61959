"""The traffic reports that callers, gateways and servers send.

Such a program gives each attempt a status, which is one of the labels in ``statuses`` or "" for a
success, and a bucket of the latency histogram. Buckets grow exponentially, and a higher one is
slower. It counts the attempt in a ``tally``, which every few seconds becomes a report in the format
of ``traffic``. A gateway sends ``attempts`` by address instead, and the node tallies them.
``failures`` has what the judges of the reports share, and says how they differ.
"""
