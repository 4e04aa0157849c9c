"""hafw makes two or more Linux gateways act as one stateful firewall.

Programs import `hafw.api`. docs/internals/overview.md describes the packages. The other top-level
modules are shared by all daemons: errors, flow types and paths.
"""
