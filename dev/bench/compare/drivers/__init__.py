"""One program per client library. It takes a job as JSON, runs it, and prints figures as JSON."""
