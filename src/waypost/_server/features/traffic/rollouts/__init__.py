"""Rollouts, which move a service's traffic to a new version in steps.

``operations`` handles an operator's requests. ``controller`` passes the traffic reports to
``progress``, which decides on the next step with the statistical tests in ``comparison``.
"""
