"""An application as its ``services.toml`` describes it, for all commands that read the file.

A program's table takes three forms:

1. ``files`` reads the TOML, with ``toml_parser``, into the structs of ``tables``.
2. ``programs`` checks a table's constant values, and turns the table into a ``FileProgram``, which
   is the same on every machine.
3. ``local_programs`` fills in the ``variables`` of one machine, which gives a ``LocalProgram``.
   ``scope`` holds those variables, and ``local_upstreams`` expands the upstreams with them.
   ``env_file`` reads a user's ``.env``, and ``saved_variables`` the copy that a deploy saves.

``options`` declares the options that a table shares with ``waypost run``, and validates them.
``value_types`` and ``upstreams`` have the syntax of the values.
``release_keys`` reads the top-level keys that say how a release is built.
``program_checks`` tests whether a program can start here, and ``order`` sorts the programs.
``table_errors`` has the messages for unknown keys, missing keys and values of the wrong type.

``entries`` converts tables to the registry's entries and back, and ``toml_text`` formats entries.
``differences`` describes how the file differs from the registry.

Invariant: No module reads ``os.environ``. A deploy runs in root's shell, and must instead see the
variables of each program's unit.
"""
