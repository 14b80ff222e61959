"""Releases an application on machines with systemd, which runs the programs.

The folders are named after where their code runs. ``planning`` runs in the user's command, and
touches no file or unit. ``on_machine`` runs as root, in a process that the command starts on each
machine (``connection``). ``shipping`` has both sides of ``--from``, and ``operate`` the machine's
side of ``waypost exec`` and ``waypost logs``. They share the modules beside this file.
``node_install`` and ``node_unit`` are no part of a deploy, but install a node with the same tools.

``planning/coordinator`` runs a deploy. It calls the methods of each machine's ``Machine``
(``on_machine/machine``) through ``requests``, with the values of ``messages``:

1. Each machine returns a *survey*: the programs of the release, and the versions that it has
   installed. The first machine is the *lead*, which sends all requests to the registry.
2. ``planning/plan`` compares the surveys with the application's record, and makes one *step* for
   each program, which changes it on all machines.
3. ``planning/procedures`` performs the steps. A new version starts as a *trial*: it runs, but a
   boot would not start it (``on_machine/installation``). For a service, the lead fetches the
   registry's verdict (``on_machine/registry_client``).
4. Each machine *accepts* a healthy version, so that a boot starts it. The record then gets a
   *placement*, which says which version of the program that machine runs. It is *retired* once the
   program must stop there.
5. After the last step, the lead applies services.toml to the registry, and the whole release is
   accepted. After a failure, the deploy *withdraws*: it removes all trials.

A release is a folder with services.toml and the code. Its revision grows whenever a deploy finds
its files changed (``manifests``).

A version's *confirmation* is a file with the number of the latest deploy that wanted the version
on its machine. The running program compares that number with the record, and stops if a later
deploy has replaced or moved it. It is then superseded.
"""
