"""Routing rules and rollouts, and the decision about which instances get calls.

A service's rule either splits the calls among its versions by fixed percentages, or has a canary,
whose share a rollout raises in steps until a verdict accepts or rejects it. The users' glossary has
these terms. A *tier* is a version's place in the order in which versions get calls.

To answer a lookup, ``queries`` selects the instances, ``preference`` takes each version's tier and
share from the service's rule (``rules``), and ``offers`` decides about each instance. Its *role* is
"serving" if it gets calls, "spare" if better instances get them, and "down" if its health allows
none. ``roles`` keeps that decision current for a watch.
"""
