"""The commands about what should run: ``declarations``, deployed ``applications``, and ``runs``.

A configuration consists of *entries*: services, workers and jobs (together the ``NAMED_KINDS``),
identities and trust rules. It is applied under the name of its source. To *prune* is to remove the
entries that a source no longer contains. A *run* is one process of a worker or a job.
"""
