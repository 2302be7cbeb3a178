"""`quorumlog top`: `command.py` polls, `diagnosis/view.py` computes the figures, and `screen.py` draws them."""
