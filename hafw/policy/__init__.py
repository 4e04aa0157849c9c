"""Everything about policy.yaml: its schema, compiler, lint checks, loader, store and packet
trace.
"""
