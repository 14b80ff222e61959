"""The ``waypost doctor`` command.

``command`` has the options and prints the report. ``machine`` checks the local machine and a data
directory, and ``members`` checks the nodes of a cluster. Each check returns a ``findings.Finding``.
"""
