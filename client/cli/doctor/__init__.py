"""`quorumlog doctor`: finds problems in a cluster and names their fixes."""
