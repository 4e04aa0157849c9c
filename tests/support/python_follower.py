"""Lets a test's hafw-syncd apply every delta in Python, where the test can plant a fault."""

from sync import assembly, codecs


def follow_in_python():
    """Remove the native receiver, so that ordinary flows take the path of the unusual ones."""
    for name in ("Receiver", "Arrivals"):
        setattr(assembly, name, lambda *_, **__: None)
    vars(codecs)["receive_slice"] = None
