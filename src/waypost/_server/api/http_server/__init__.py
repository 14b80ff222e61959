"""The HTTP server that all HTTP-based APIs share.

``server`` listens on the port, and ``open_connections`` limits the number of clients. A
``connection`` keeps waiting input in its ``input_queue``, and limits it with ``input_memory``. Its
``request_reader`` builds each ``request`` with the ``request_parser``, and the handler starts at
once, in an ``eager_task``. ``dispatcher`` selects the API and calls the ``authenticator``, and
``output`` writes the response. ``app`` is the base class of the APIs.
"""
