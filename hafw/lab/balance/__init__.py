"""Drills of a balanced group: thousands of checked flows (`load`), what the switch sees of them
(`capture`), the verdict on both (`watch`), and what is done to the cluster meanwhile (`drills`).
"""
