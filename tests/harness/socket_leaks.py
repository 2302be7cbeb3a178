"""A leaked socket fails the tests and says where it was opened, unless another broker's client library opened it.

kafka-python, for one, leaks the socket of a connection that is still being opened when its client is closed.
"""

import socket
import sys
import traceback
import warnings

OTHER_CLIENTS = {"aiokafka", "aiormq", "amqp", "kafka", "paho", "pika"}


def opener():
    """The package and line of the nearest caller outside the standard library."""
    for frame, line in traceback.walk_stack(sys._getframe(2)):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package, f"{frame.f_code.co_filename}:{line}"
    return "", "a thread of the standard library"


def pytest_configure():
    initialize, openers = socket.socket.__init__, {}

    def opened(self, *args, **kwargs):
        initialize(self, *args, **kwargs)
        openers[self.fileno()] = opener()

    def collected(self):
        if self.fileno() >= 0:
            package, place = openers.get(self.fileno(), ("", "an import"))
            socket.SocketType.close(self)
            if package not in OTHER_CLIENTS:
                warnings.warn(f"unclosed socket, opened by {place}", ResourceWarning, stacklevel=1)

    socket.socket.__init__, socket.socket.__del__ = opened, collected
