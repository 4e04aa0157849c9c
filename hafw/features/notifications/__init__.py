"""Notifications of failovers and conditions (ADR 0021)."""
