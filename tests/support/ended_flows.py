"""Ask whether a gateway of a lab would pick up connections after a takeover."""

from hafw.base.paths import NodePaths
from hafw.runtime.clients.api import RecordEnded, Reply
from hafw.runtime.clients.client import ask_hafwd


def knows_endings(node: str, of: str) -> bool:
    """Return True if a gateway has another one's record of ended flows."""
    reply = ask_hafwd(NodePaths(node), RecordEnded())
    return isinstance(reply, Reply) and of in reply.result.get("current", ())
