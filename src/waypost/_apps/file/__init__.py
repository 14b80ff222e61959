"""An application as its ``services.toml`` describes it, for all commands that read the file.

The user's glossary defines application, program, replica and source. The registry stores the file's
configuration entries under its source, but only the machines read a program's table. A job without
a schedule is a *one-time job*.

A program's table takes three forms:

1. ``files`` reads the TOML into the structs of ``tables``, whose keys for a program come from the
   ``options`` of ``waypost run``. ``entries`` converts the rest of the file for the registry.
   ``inheritance`` resolves ``extends``, so that all later steps see plain tables.
2. ``programs`` checks a table's constant values, and turns the table into a ``FileProgram``, which
   is the same on every machine.
3. ``local_programs`` fills in the variables of one machine, also from ``.env`` (``env_file``),
   which gives a ``LocalProgram``. ``program_checks`` tests whether that can start here.
   ``shell_scripts`` fills in the command, and keeps the values out of a shell's script.

Invariant: No module reads ``os.environ``. A deploy runs in root's shell, and must instead see the
variables of each program's unit.
"""
