"""`quorumlog-host`: installs, upgrades and rolls back the nodes of one machine.

It runs before anything is installed, so it imports only the standard library and the modules in `program.py`.
"""
