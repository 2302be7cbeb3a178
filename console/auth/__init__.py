"""Who a visitor is, and what the console offers them."""
