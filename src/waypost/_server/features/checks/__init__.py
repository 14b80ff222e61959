"""Health checks, and tests of advertised addresses.

``operations`` adds checks and stores the results that clients report. ``runner`` starts the checks
that ``assignment`` and ``members`` give to this node. ``probe_scheduler`` times their probes,
``prober`` chooses the probing member, ``probe`` runs a single probe, and ``results`` judges it.
``alias`` and ``alias_checks`` mirror the health of another instance. ``ttl_checks`` and ``reaping``
handle the deadlines, and ``proposals`` writes the outcomes to the log. ``takeovers`` keeps a dead
instance out while another service has its address.
"""
