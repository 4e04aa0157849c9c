"""Edit, break and inspect the service that the feature `services` declares."""

import stat
from contextlib import suppress
from dataclasses import replace

from tests.site.checker import BrokenRuleError, Finding, ServiceCopy
from tests.site.features import PROXY, PROXY_FILE, PROXY_LOADED, PROXY_MODE, proxy_text
from tests.site.outages import PLANNED_S, loss_s


class Services:
    """The procedures of the steps `revise` and `break`."""

    def __init__(self, site):
        self._site = site
        self._machines = site.network.machines

    def write(self, gateway, text):
        file = self._machines[gateway].path_of(PROXY_FILE)
        file.write_text(text)
        file.chmod(PROXY_MODE)

    def copy_on(self, gateway):
        """Return what a gateway has on its disk and in its service, or None if one is missing."""
        machine = self._machines[gateway]
        with suppress(FileNotFoundError):
            file = machine.path_of(PROXY_FILE)
            loaded = machine.path_of(PROXY_LOADED).read_text()
            return ServiceCopy(file.read_text(), stat.S_IMODE(file.stat().st_mode), loaded)
        return None

    def revise(self, state, gateway):
        """Apply the next edition of the file."""
        self._apply(state, gateway, proxy_text(state.edition + 1))

    def revise_in_vain(self, state, gateway, flaw):
        """Require that a file is not applied if another gateway cannot check or load it."""
        other = next(name for name in state.present_gateways if name != gateway)
        if not self._apply(state, gateway, f"{flaw} on {other}\n", check=False).returncode:
            raise BrokenRuleError(Finding("command", f"a file is applied that {other} rejects"))
        if flaw == "invalid":  # The draft stays, whereas an undone revision restores the file.
            self.write(gateway, proxy_text(state.edition))

    def revise_without_a_peer(self, state, gateway):
        """Apply the next edition while another gateway is off, and then start that gateway."""
        site = self._site
        other = next(name for name in state.gateways if name != gateway)
        without = state.with_fault("off", other)
        with site.checked_change((state, without, without), loss_s(state, site.active, other)):
            site.follow(without)
        after = replace(state, edition=state.edition + 1)
        with site.checked_change((without, without, after), PLANNED_S):
            self.revise(without, gateway)
            site.follow(after)

    def _apply(self, state, gateway, text, *, check=True):
        self._site.write_files(gateway, state.features)
        self.write(gateway, text)
        # A revision also waits for a witness that is heard but does not answer.
        skipped = ["--without=wit"] if state.has("deaf", "wit") else []
        return self._site.hafwctl(gateway, "config", "apply", "--yes", *skipped, check=check)

    def break_all_but(self, state, spared):
        """Let the service fail on the other gateways, and require that this stops a drain."""
        site = self._site
        broken = state
        for gateway in state.gateways:
            if gateway != spared:
                broken = broken.with_fault("crash", gateway, PROXY)
        with site.checked_change((state, broken, broken), PLANNED_S):
            site.follow(broken)
            site.await_code(site.active["main"], "service_failed")
        if (
            spared
            and not site.hafwctl(spared, "node", "drain", spared, "--yes", check=False).returncode
        ):
            raise BrokenRuleError(Finding("promise", f"{spared} drains to a failed service"))
        site.follow(state)
