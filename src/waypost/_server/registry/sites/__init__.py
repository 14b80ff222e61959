"""A node's copies of other sites, and name resolution across sites (see ``docs/sites.md``).

None of this state is written to the log. Start reading at ``lookup.py``.
"""
