"""The ``waypost doctor`` command.

``command`` chooses the cluster, and prints the ``findings`` of the checks. ``machine`` checks the
local machine and a data directory, and ``members`` checks the nodes of a cluster.
"""
