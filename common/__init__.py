"""What nodes and clients share that is no wire format: text files, units, paths, TLS files and sign-on."""
