"""A syncd whose kernel refuses socket filters. It must raise an alarm and keep working."""

import errno

from hafw.base.errors import KernelError
from sync.conntrack.sockets import EventSocket
from sync.daemon import main


def _refused(*_):
    raise KernelError(errno.ENOPROTOOPT, "attaching a filter", "the conntrack event socket")


if __name__ == "__main__":
    EventSocket.attach_filter = _refused  # type: ignore[method-assign, assignment]
    main()
