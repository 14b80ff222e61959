"""What a node knows of other sites, and how it answers with that (``docs/sites.md``).

Nothing here enters the log.  Start reading at ``lookup.py``.
"""
