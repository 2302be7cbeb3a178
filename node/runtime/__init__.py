"""The event loop, threads and operating system services of a node."""
