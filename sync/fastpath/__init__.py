"""The fast path, which forwards established flows in BPF (docs/internals/fast-path.md)."""
