"""A syncd whose kernel takes no socket filter: what must be an alarm, and nothing worse."""

import errno

from hafw.errors import KernelError
from sync.conntrack.sockets import EventSocket
from sync.daemon import main


def _refused(_, __):
    raise KernelError(errno.ENOPROTOOPT, "attaching a filter", "the conntrack event socket")


if __name__ == "__main__":
    EventSocket.attach_filter = _refused  # type: ignore[method-assign, assignment]
    main()
