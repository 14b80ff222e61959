"""The interface through which the APIs read the registry.

An API gets a ``ReadView`` (see ``interface``) from ``NodeRegistry.view``. ``unfiltered`` implements
it for this site, for another site and for all sites merged, by calling ``reads``. If grants apply,
``filtered`` wraps that view, and tests each name with ``filtered_catalog``.
"""
