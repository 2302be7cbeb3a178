"""Kafka's group protocols, on the state and the offsets of native groups. No IO.

Members of the consumer protocol (KIP-848, `heartbeats`) are ordinary members, and may share a group with native ones.
In the classic protocol (`classic`) the clients assign the partitions, so such a group admits no other kind of member.
"""
