"""The REST API, including server-sent events, metrics and the web console.

``routes`` lists the operations, ``handlers`` implements them, ``bodies`` and ``check_bodies``
define the JSON types, and ``app`` dispatches requests. The user documentation is in
``docs/reference/http.md``.
"""
