"""The commands `hafwctl policy` and `hafwctl set`."""

from hafw.cli.policy.commands import apply, policy, show
from hafw.cli.policy.import_firewall import import_

__all__ = ["apply", "policy", "show"]

policy.add_command(import_)
