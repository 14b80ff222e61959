"""Load-balancing and retry logic that the adapters for all client libraries share.

``balancer`` holds the settings and finds the ``route`` to a service. ``balanced_call`` runs the
attempts of one call, ``hedged_call`` decides about its hedge, and ``call_report`` records them. An
adapter, such as ``waypost.requests``, only sends a request to one instance and classifies its
library's errors.
"""
