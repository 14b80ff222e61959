"""Calls by service name, for any client library.

``service_names`` decides which URLs name a service, and ``balancer`` finds the ``route`` to that
service and its ``settings``. ``loops`` runs the attempts of a ``call``. After a failure,
``failover`` gets the next step from ``_balance.retries``. ``open_body`` follows a streamed
response, and ``refusals`` recognizes requests that a server has turned away. ``report`` explains a
call, and ``recorder`` fills in that report and the ``access_log``.

An adapter in ``integrations`` only sends a request to one instance, and classifies its library's
errors, through the methods in ``adapter``. ``kept_result`` holds what a failed call returns or
raises. ``instance_pools`` has the connections, within the process's ``connection_budget``.
"""
