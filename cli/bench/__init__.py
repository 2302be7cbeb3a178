"""`quorumlog bench`: measures a cluster's throughput and latency.

The payloads are random bytes, so that compression cannot improve the result. Rates count acknowledged records between
the first send and the last acknowledgement.
"""
