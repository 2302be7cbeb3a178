"""Work queues: the replicated state of a partition's queues, and the dispatcher that its leader runs. No IO."""
