"""Elections, failover, leader balancing and leadership transfers."""
