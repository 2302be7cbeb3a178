"""Outages: one fault comes and stays, and programs must get their work done all the same.

`chaos/sim` drives the parts that never wait. Here everything runs, under virtual time as well: whole servers with their
drivers, links and coordination planes, and programs with the asyncio client. What stands in is below all that: the
event loop, gRPC, threads, disks and clocks.
"""
