"""Replicas: each connects a Raft core to its log and state machine, and `MultiRaft` drives them all."""
