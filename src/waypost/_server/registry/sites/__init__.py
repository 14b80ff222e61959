"""Cache the instances of remote sites, and resolve service names across sites.

A site is a separate registry, such as one in another data center. None of this state is written
to the log. See ``docs/integrations/sites.md``, and start reading at ``lookup.py``.
"""
