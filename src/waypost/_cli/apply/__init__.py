"""The commands that keep the configuration in TOML files.

``files`` reads them into the structs of ``tables``. The node compares the entries with its catalog
(``plan`` in ``catalog/declarations.py``), which gives the output of ``diff``. ``apply`` writes one
command, for which the catalog plans again and makes all changes or none.
"""
