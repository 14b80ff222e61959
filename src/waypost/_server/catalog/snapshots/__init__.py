"""The contents of a snapshot, whose stream ``snapshot_format`` encodes and decodes.

``writer`` turns a catalog into ``frames``, and ``loader`` rebuilds a catalog from them. If the
snapshot is a backup, ``restores`` then accounts for the writes that it lacks.
"""
