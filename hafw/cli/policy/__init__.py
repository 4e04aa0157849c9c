"""hafwctl policy and hafwctl set."""

from hafw.cli.policy.commands import policy

__all__ = ["policy"]
