"""Programs built on the client, which the command line and the console run: backups, mirrors, bridges and so on."""
