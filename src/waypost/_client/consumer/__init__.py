"""Finds services. A call by name needs only this package and those below it.

``consumer_core`` owns the components. ``live_views`` keeps watched services up to date, for which
``view`` computes the changes without I/O. ``service_cache`` stores the last known instances on
disk, and ``service`` picks from them.
"""
