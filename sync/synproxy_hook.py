"""Give replicas of SYN-proxied flows the kernel hook that they need. Shell.

A gateway that boots after the last `synproxy` rule was removed gets no hook from its policy.
"""

from __future__ import annotations

from hafw.kernel.nft.synproxy_anchor import keep_synproxy_hook
from hafw.paths import NodePaths
from hafw.process.root_helper import AsRoot


class SynproxyHook:
    """The SYNPROXY hook of one gateway. Create it before the root helper starts."""

    def __init__(self, paths: NodePaths) -> None:
        self._marker = paths.synproxy_used
        self._mark = AsRoot(self._create_marker)

    def register(self) -> None:
        """Register the hook until the next boot. Raises HafwError or OSError."""
        if self._mark():
            keep_synproxy_hook()

    def _create_marker(self) -> bool:
        """Make every later policy load keep the hook. Return False if that is already so."""
        if self._marker.exists():
            return False
        self._marker.touch()
        return True
