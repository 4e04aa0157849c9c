"""The catalogue of conditions: everything that hafw reports as a failure, a warning or a note.

A `Condition` is a stable code with typed fields. Code compares codes and fields; the text is
rendered last, for people. Each module declares the kinds of one origin and imports only `model`,
so a daemon loads just its own. `catalogue` imports all of them.

    from hafw.base.conditions import fitness

    reason = fitness.NO_CARRIER(segment="wan", interface="eth0")
    reason.code, reason.text, reason.remedy("gw1")
"""

from hafw.base.conditions.model import Condition, Severity

__all__ = ["Condition", "Severity"]
