"""The commands about what should run: ``declarations``, deployed ``applications``, and ``runs``.

The ``NAMED_KINDS`` of a configuration's entries are services, workers and jobs. A configuration is
applied under the name of its source. To *prune* is to remove the entries that a source no longer
contains. A *run* is one process of a worker or a job.
"""
