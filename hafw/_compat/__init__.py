"""Names that a release exported and that the product itself does not use any more.

`aliases.txt` lists them by their released module. The modules here hold adapters for names that
have no direct successor. Only `hafw.old_names` loads them, when a program asks for such a name.
`members.txt` lists the renamed methods and attributes of released classes.
"""
