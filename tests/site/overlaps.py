"""Decide from samples of the gates and of the wire whether there is a split brain. Pure."""


class Overlaps:
    """The groups that two gateways have served at once."""

    def __init__(self):
        self.of_gates = set()
        self.on_wire = set()
        self.rivals = frozenset()
        """The gateways in a separate network that may have a holder of its own."""
        self.healing_s = 0.0
        """How much longer the holders of two networks that have just been joined may overlap."""
        self._doubled = set()

    def pass_time(self, seconds):
        self.healing_s = max(0, self.healing_s - seconds)

    def add_gates(self, group, opened):
        """Take the set of gateways whose gates were open at one moment."""
        most = max(len(opened & self.rivals), len(opened - self.rivals))
        if most > 1 and not self.healing_s:
            self.of_gates.add(group)

    def add_answers(self, answers):
        """Take the gateways that have answered since the last request, by group and segment.

        In a switchover, both may answer one request in turn. They cannot also answer the next.
        """
        doubled = {place for place, gateways in answers.items() if len(gateways) > 1}
        if not self.healing_s:
            self.on_wire.update(group for group, _ in doubled & self._doubled)
        self._doubled = doubled
