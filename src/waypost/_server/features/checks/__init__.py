"""Health checks, and tests of the addresses that instances advertise.

A probed check, such as one of an HTTP endpoint, takes these steps:

1. A registration, or ``operations``, writes the check to the catalog.
2. On every node, ``CheckRunner`` in ``runner`` adds it to the *roster*, which has each check with
   its state on this node. The one member that ``assignment`` chooses starts it.
3. ``probe_scheduler`` starts a probe in each interval, or later if the node has too many.
4. ``prober`` chooses the probing member and the address, and ``waypost._client.probes`` connects.
5. ``Results.take`` in ``results`` counts the result, and writes a changed status to the log.
6. The catalog applies the status, and derives the health of the instance.

A TTL check has no probes. ``operations`` renews it, and ``deadlines`` expires it.

Apart from the checks, ``reachability`` tests the address of a new instance, ``silent_ports`` that
of a suspect one, and ``takeovers`` keeps a dead instance out while another service has its address.

Terms:

- A *streak* counts the consecutive results that differ from a check's status.
- A *confirmation probe* repeats a probe that has failed or is slow, in a cluster from another
  member, without waiting for the next interval.
- A new target has a *grace period* of one interval, in which its failures are ignored.
- A failure is ``is_silent`` if it shows only a lack of contact, as an expired TTL or a probe
  without a connection does. The route may have failed instead of the target, so the catalog may
  keep the instance in use.
"""
