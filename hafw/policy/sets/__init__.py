"""The sets of the ruleset that change at run time: live lists, lines and ended flows."""
