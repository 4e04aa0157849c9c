"""Scheduled drills on real nodes: a planned move and a move back, observed from one gateway."""
