"""Node settings: definitions, sources and memory budgets."""
