"""Client-side load balancing, which picks an instance for each call and learns from the outcome.

``ServicePool`` is the entry point. It tracks each instance as a ``TrackedEndpoint``, and combines a
policy with latency estimates (``latency``), outlier ejection (``outliers``), rejection rates
(``overload``) and traffic shares (``shares``). A routing rule divides the instances by version
(``routing``). The default policy calls only a ``working_set``. ``retries`` decides how a call
continues after a failure, within the ``budget``. ``load_weights`` runs in the registry.
``waypost.balance`` is the public part.

The pool has four helpers: ``membership`` selects the instances that may get calls,
``outlier_detector`` decides on ejections, ``postponement`` limits the changes that a large pool
applies late, and ``explainer`` describes a pick. ``rollout_trust`` decides whether a failing canary
is left to its rollout. ``affinity`` and ``caller_affinity`` keep related calls on one instance.

The package performs no I/O. Its clock and random numbers are injected, so simulations run the same
code.
"""
