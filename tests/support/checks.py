"""The lab's configuration with `checks`, and hafwd's component for them without the rest."""

from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.checks.components import CheckMonitor
from hafw.runtime.faults import FaultSource
from tests.support.node_facts import CONFIG


def with_checks(checks, **more):
    return ClusterConfig.model_validate(CONFIG.model_dump() | {"checks": checks, **more})


def with_providers(names=("cable", "dsl"), **more):
    login = {"user": "office", "password_file": "/etc/hafw/dsl.secret"}
    known = {
        "cable": {"segment": "coax", "dhcp": True},
        "dsl": {"segment": "modem", "pppoe": login},
    }
    cluster = CONFIG.model_dump() | {"providers": {name: known[name] for name in names}, **more}
    for name in names:
        for gateway in ("gw1", "gw2"):
            cluster["nodes"][gateway]["segments"][known[name]["segment"]] = {"device": name}
    return ClusterConfig.model_validate(cluster)


class Monitored:
    """A `CheckMonitor` of gw1, with the faults that it reports and the events that it logs."""

    def __init__(self, config):
        self.paths = NodePaths("gw1")
        self.paths.run.mkdir(parents=True, exist_ok=True)
        self.faults, self.events, self.logged = [], [], []
        source = FaultSource(lambda faults: setattr(self, "faults", faults))
        self.lines = {}
        parts = config, self.paths, source, self.events.append
        self.monitor = CheckMonitor(*parts, self, lambda: self.lines)  # type: ignore[arg-type]

    def info(self, event, **fields):
        self.logged.append((event, fields.get("check")))

    debug = warning = error = info

    def codes(self):
        return {at.fields.get("check"): at.code for at in self.monitor.conditions()}

    def reason(self, name):
        [found] = [at for at in self.monitor.conditions() if at.fields.get("check") == name]
        return found.fields.get("reason", "")
