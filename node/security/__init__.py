"""Users, ACLs and logins. No IO; `node/api/` enforces them."""
