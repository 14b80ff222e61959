"""The calls of a local program to other services.

``upstreams`` opens one ``port`` for each service. An ``http_call`` checks a request's ``hosts``,
and sends it over a connection from the ``pools``. A ``tcp_call`` opens a tunnel. Both are a
``proxy_call``. The ``resetter`` ends long-lived connections that must leave their instance.
``visitor_errors`` keeps the details of errors from a site's visitors.
"""
