"""Routing rules and rollouts, and the decision about which instances get calls.

A *split* gives each version a fixed percentage of the calls. A *canary* is a new version whose
share a *rollout* raises in steps, until a *verdict* accepts or rejects the version. A *rollout
step* limits that share, and lasts at least for its *hold*. A *witness* is a provider or caller
whose traffic reports count toward the verdict. A *tier* is a version's place in the order in which
versions get calls.

To answer a lookup, ``queries`` selects the instances, ``preference`` takes each version's tier and
share from the service's rule (``rules``), and ``offers`` decides about each instance. Its *role* is
"serving" if it gets calls, "spare" if better instances get them, and "down" if its health allows
none. ``roles`` keeps that decision current for a watch.
"""
