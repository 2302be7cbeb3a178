"""What the console remembers between requests in order to show rates, counts and gaps."""
