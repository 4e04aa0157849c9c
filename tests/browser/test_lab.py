"""Test the web page against a real lab, through a power cut of the ACTIVE node.

docs/images/web-page.png is a copy of this test's build/screenshots/lab-top.png.
"""

import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from hafw.base.paths import NodePaths
from hafw.node.web.tokens import read_tokens
from tests.support.chromium import SCREENSHOTS, chromium, wait_until
from tests.support.commands import well
from tests.support.own_lab import own_lab
from tests.support.site import Site

pytestmark = [pytest.mark.integration]
MORE = """\
lease: {heartbeat_ms: 100, lease_ms: 1000}
api: {enabled: true}"""
URL = "https://127.0.0.1:7417/"
SERVERS = ("198.51.100.10", "2001:db8:2::10")


def test_the_page_follows_a_failover(lab_alone, tmp_path):
    with ExitStack() as stack:
        lab = stack.enter_context(own_lab(tmp_path, MORE))
        active, backup = Site(lab).active(), Site(lab).backup()
        token = well("api", "token", "add", "page", "--node", active).strip()
        wait_until(lambda: read_tokens(NodePaths(backup)), lambda: f"{backup} has no token")
        for server in SERVERS:
            ping = ["ping", "-q", "-i", "0.01", "-s", "1200", server]
            process = stack.enter_context(lab.spawn("client", ping, stdout=subprocess.DEVNULL))
            stack.callback(process.kill)
        wait_until(lambda: listens(lab, backup), lambda: "the API does not listen")
        browser = stack.enter_context(chromium(tmp_path, lab.nsenter(backup)))
        tab = stack.enter_context(browser.tab())
        tab.call("Security.setIgnoreCertificateErrors", ignore=True)  # It is self-signed.
        tab.open(URL)
        tab.wait("#sign-in")
        tab.type("#token", token)
        tab.press("Enter")
        tab.wait("#banner", f"{active} is ACTIVE")
        wait_until_sending(tab, active)
        wait_until(lambda: len(tab.texts("[data-state=up]")) == 10, lambda: tab.texts(".port"))
        tab.screenshot(SCREENSHOTS / "lab-before.png")

        lab.silence(active)
        lab.power_off(active)
        tab.wait("#banner[data-tone=warning]", f"{backup} is ACTIVE")
        tab.wait(".node.broken", active)
        tab.wait(".condition", active)
        tab.wait("#timeline li:first-child", f"{backup} took group main over from {active}")
        wait_until_sending(tab, backup)
        tab.open(f"{URL}#rules")
        tab.wait("#rule-list", "the LAN goes anywhere")
        tab.wait("#policy-list", "the LAN goes anywhere")
        tab.open(f"{URL}#flows")
        tab.wait("#flows")
        tab.type("#flow-words", "198.51.100.0/24")
        tab.press("Enter")
        tab.wait("#flow-list", "NAT 198.51.100.254")
        tab.screenshot(SCREENSHOTS / "lab-after.png")
        tab.wait("#flow-summary", "bit/s together")
        assert "with 0 bit/s" not in tab.texts("#flow-summary")[0]
        tab.open(f"{URL}#overview")
        tab.wait("#cluster")
        tab.emulate(width=1000)
        bottom = tab.run(
            "document.querySelector('#cluster').getBoundingClientRect().bottom + scrollY"
        )
        tab.screenshot(SCREENSHOTS / "lab-top.png", height=bottom + 12)

        lab.hold(backup)
        os.kill(lab.pids(backup)["hafwd"], signal.SIGKILL)
        tab.wait("#banner[data-tone=unknown]", backup)
        lab.release(backup)
        tab.wait("#banner[data-tone=warning]")
        assert tab.errors() == []


def listens(lab, node):
    return b":7417" in subprocess.check_output([*lab.nsenter(node), "ss", "-ltn"])


def wait_until_sending(tab, node):
    """Wait until a gateway's tile shows the pings, about 2 Mbit/s in all."""

    def tiles():
        return tab.texts("#gateways figcaption")

    wait_until(lambda: any(node in text and "Mbit/s" in text for text in tiles()), tiles)
