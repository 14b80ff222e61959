"""Health checks, and tests of the addresses that instances advertise.

A probed check, such as one of an HTTP endpoint, takes these steps:

1. A registration, or ``operations``, writes the check to the catalog.
2. On every node, ``CheckRunner`` in ``runner`` adds it to the ``roster`` of all checks and their
   states on this node. The one member that ``assignment`` chooses starts it.
3. ``probe_scheduler`` starts a probe in each interval, or later if the node has too many.
4. ``prober`` chooses the probing member and the address, and ``waypost._client.probes`` connects.
5. ``Results.take`` in ``results`` counts the streak of results that differ from the status, and
   writes a changed status to the log. It ignores a new target's failures for a grace period of one
   interval. A *confirmation probe* repeats a probe that has failed or is slow, in a cluster from
   another member, without waiting for the next interval.
6. The catalog applies the status, and derives the health of the instance.

A TTL check has no probes. ``operations`` renews it, and ``deadlines`` expires it.

Apart from the checks, ``reachability`` tests the address of a new instance, ``silent_ports`` that
of a suspect one, and ``takeovers`` keeps a dead instance out while another service has its address.

A failure is ``is_silent`` if it shows only a lack of contact, as an expired TTL or a probe without
a connection does. The route may have failed instead of the target, so the instance is only suspect,
and the catalog may keep it in use.
"""
