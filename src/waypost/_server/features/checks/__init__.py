"""Health checks, and tests of advertised addresses.

``operations`` adds checks and stores the results that clients report. ``runner`` schedules the
probes and judges their results, and ``assignment`` decides which node runs a check. ``probe`` runs
a single probe, and ``alias`` mirrors the health of another instance. ``ttl_checks`` and ``reaping``
handle the deadlines, and ``proposals`` writes the outcomes to the log.
"""
