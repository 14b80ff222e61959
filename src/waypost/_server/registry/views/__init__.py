"""Read views: the interface through which the APIs read the registry.

``interface`` defines ``ReadView``. ``unfiltered`` implements it for this site, for another site and
for all sites merged, and ``filtered`` restricts any of those to one principal's grants, using
``filtered_catalog`` and ``filtered_tables``. The APIs get an instance from ``NodeRegistry.view``.
``instance_index`` and ``pull_watch`` work on any view.
"""
