"""Notifications of failovers and conditions (ADR 0057). `hafw.node.notifications` runs them."""
