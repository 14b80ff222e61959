"""``waypost apply``, ``diff`` and ``export``: keep the registry's settings in files.

The files declare *entries*: services, workers, jobs, identities and trust rules. The protocol and
the catalog call them a configuration. An apply takes these steps:

1. ``_cli/apply.py`` has the options. ``_apps/file/files.py`` reads the TOML into the structs of
   ``_apps/file/tables.py``, and ``_apps/file/entries.py`` converts those to entries.
2. ``_client/admin.py`` sends them, and ``api/native/admin_requests.py`` passes them to
   ``ApplyOperations.handle`` in ``operations``. There is no REST route.
3. ``operations`` validates each entry by the rules in ``_base/protocol/native/configuration.py``.
   The entries' fields are in ``_base/protocol/native/declarations.py``.
4. ``plan`` in ``catalog/configuration/declarations.py`` decides what to add, change or prune, and
   whether the client may do that.
5. ``operations`` checks the webhooks. It refuses a change that would cut off a client
   (``features/access/in_use.py``) or a caller (``features/mtls/protection.py``). A diff ends here.
6. ``operations`` writes one command to the log, and the catalog changes all entries or none.
7. ``stored_entries`` adds the earlier values to the response, and ``warnings.py`` each warning.
   ``_apps/file/differences.py`` formats the changes, and ``_cli/apply.py`` prints them.

An export only reads, in ``stored_entries``, and ``_apps/file/entries.py`` turns it into TOML.
"""
