"""The commands about what should run: ``declarations``, deployed ``applications``, and ``runs``.

The ``NAMED_KINDS`` of a configuration's entries are services, workers and jobs. A configuration is
applied under the name of its source. Pruning removes the entries that a source no longer contains.
A *run* is one process of a worker or a job.
"""
