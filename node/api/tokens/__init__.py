"""Single sign-on: logins by access token, and the recorded groups of their users."""
