"""The released table of moved modules."""

from hafw.old_names import WHOLE_MODULE, read_aliases

NEW_NAMES = {
    module: names[WHOLE_MODULE][0]
    for module, names in read_aliases().items()
    if WHOLE_MODULE in names
}
"""The successor of each released module that no longer exists."""
