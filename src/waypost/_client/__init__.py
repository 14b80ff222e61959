"""The client library, which serves both asyncio and blocking code from one background thread.

``connect`` returns a ``registry``, or its ``blocking`` form. Both use a ``core``, which combines
the subpackages. Each of these imports only those after it: ``provider``, ``consumer``, ``link`` and
``settings``. ``lookup`` implements ``Registry.resolve``.
"""
