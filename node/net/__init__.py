"""Networking shared by listeners and peers: TLS, memory limits and load shedding."""
