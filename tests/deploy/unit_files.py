"""Reads systemd units."""


def settings(unit):
    return [tuple(line.split("=", 1)) for line in unit.splitlines() if line[:1].isalpha()]
