"""Calls by service name, for any client library and for the proxy.

A *call* is one request to a service. It makes one or more *attempts*, each at one instance. An
*adapter* only sends an attempt with its library, and classifies that library's errors. The adapters
are in ``integrations`` and ``_apps.proxy``, and everything else is decided here. A *route* is the
state that all of a process's calls to one service share.

The call ``GET http://orders/items`` takes this way:

1. The adapter asks the ``router`` of the user's ``Balancer`` whether the host names a service, and
   gets its ``route``. The first call starts a watch, and later ones read only memory.
2. The adapter creates its subclass of ``SyncCall`` or ``AsyncCall`` (``call``), whose ``run``
   carries out one step after another: an instance to try, a ``Wait``, or a ``Return``, which gives
   up. The service's pool in ``_client.balance`` picks the first instance.
3. The adapter's ``send`` makes the attempt, over a connection from ``instance_pools``.
4. The call describes the result in an ``AttemptEnd``, and ``attempt_end`` passes that to the pool,
   the traffic report, the call's own ``report`` and the ``access_log``. If the caller gets a
   response that is still arriving, ``open_body`` delays this step until the body ends.
5. After a failure, ``next_attempt`` gets the next step from the pure rules in
   ``_client.balance.retries``.

A failed attempt is described in three ways, each for another reader:

- Its ``Outcome``, such as "overloaded", tells the pool what to learn about the instance.
- Its status, such as "503" or "reset", is counted in the traffic report for the registry.
- Its ``FailureKind``, such as "refused", tells the retry rules whether to try again.
"""
