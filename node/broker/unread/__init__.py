"""What follows from keeping unread records: when groups end, what a filling disk does, and who is told."""
