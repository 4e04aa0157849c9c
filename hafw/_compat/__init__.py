"""Names that a release exported and that the product itself does not use any more.

`aliases` lists them by their released module. The other modules hold the adapters for names that
have no direct successor. Only `hafw.old_names` loads this package, when a program asks for one.
"""
