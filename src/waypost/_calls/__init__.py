"""Load-balancing and retry logic that the adapters for all client libraries share.

``service_names`` decides which URLs name a service. ``balancer`` holds the settings and finds the
``route`` to that service. ``balanced_call`` decides about retries and ``hedged_call`` about hedges.
``sync_call`` and ``async_call`` run the attempts, ``open_body`` follows a streamed response, and
``call_report`` records the call. An adapter, such as ``waypost.requests``, only sends a request to
one instance and classifies its library's errors.
"""
