"""`fork_client.py DESCRIPTOR ARGUMENT...`: has a fork server run `quorumlog` with this process's standard streams.

Shell scripts start it for each command, so it imports little. See `shell_function` in `forking.py`.
"""

import json
import os
import socket
import sys

if __name__ == "__main__":
    descriptor, *arguments = sys.argv[1:]
    request = {
        "arguments": ["quorumlog", *arguments],
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "umask": os.umask(0),
    }
    replies, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with socket.socket(fileno=int(descriptor)) as requests, theirs:
        socket.send_fds(requests, [json.dumps(request).encode()], [0, 1, 2, theirs.fileno()])
    replies.recv(32)  # the pid
    sys.exit(int(replies.recv(32)))
