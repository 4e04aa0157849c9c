"""hafwctl policy and hafwctl set."""

from hafw.cli.policy.commands import policy
from hafw.cli.policy.importing import import_

__all__ = ["policy"]

policy.add_command(import_)
