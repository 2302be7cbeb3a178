"""`quorumlog bridge rocketmq`: translates RocketMQ 5's gRPC calls to those of topics, queues and timers.

The bridge stores nothing. A handle holds all that its next use needs, so a client can take it to any bridge.
"""
