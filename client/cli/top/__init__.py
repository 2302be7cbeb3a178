"""`quorumlog top`: `command.py` asks, `view.py` reckons from the samples, `screen.py` draws."""
