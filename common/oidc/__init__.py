"""Single sign-on: what nodes, the console and clients share."""
