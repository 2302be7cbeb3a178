"""The other nodes: which are alive, which lead, and how messages reach them."""
