"""Calls by the name of a service: the decisions that the adapters of all client libraries share.

``balancer`` has the settings, and finds the ``route`` to a service.  ``balanced_call`` makes the
attempts of one call, and ``call_report`` explains them.  An adapter, such as ``waypost.requests``,
only says how a request is sent to one instance, and what its library's errors mean.
"""
