"""Do the weekly jobs in Chromium on a real office, by keyboard and at a phone's width."""

from contextlib import ExitStack

import pytest

from tests.support.booted_office import add_to_file
from tests.support.chromium import chromium
from tests.support.day_one import (
    MACS,
    assert_admitted,
    assert_refused,
    connect_phone,
    lease,
    new_office,
    roles,
)
from tests.support.page import VIEWS, go, sign_in
from tests.support.qr_codes import decode_modules

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]


@pytest.fixture(scope="module")
def office(lab_alone, tmp_path_factory):
    with new_office(tmp_path_factory.mktemp("office")) as made:
        add_to_file(made.hosts["gw1"], "cluster.yaml", {"api": {"enabled": True}})
        made.hosts["gw1"].run("hafwctl config apply --yes")
        yield made


@pytest.fixture(scope="module")
def phone(office, tmp_path_factory):
    """The page of the ACTIVE gateway, opened with a token that the BACKUP has made."""
    active, backup = roles(office)
    token = backup.run("hafwctl api token add desk --scope hosts --scope write 2>/dev/null")
    active.wait("hafwctl api token list | grep desk; ss -ltn | grep :7417")
    with ExitStack() as stack:
        prefix = office.site.lab.nsenter(active.name)
        browser = stack.enter_context(chromium(tmp_path_factory.mktemp("chromium"), prefix))
        tab = stack.enter_context(browser.tab())
        tab.call("Security.setIgnoreCertificateErrors", ignore=True)  # It is self-signed.
        tab.emulate(**VIEWS["phone"])
        tab.open("https://127.0.0.1:7417/")
        tab.wait("#sign-in")
        sign_in(tab, token.strip())
        yield tab
        assert tab.errors() == []


def find(tab, words):
    go(tab, "devices")
    tab.type("#device-words", words)
    tab.press("Enter")


def confirm(tab, verb, *typed):
    """Fill in an open action, wait until it says what it will do, and agree."""
    for index, text in enumerate(typed, start=1):
        tab.type(f"#action label:nth-child({index}) input", text)
    if typed:
        tab.press("Enter")
    tab.wait("#action li")
    assert tab.run("document.querySelector('#action').scrollWidth <= innerWidth")
    tab.choose(verb)
    tab.wait("#action", "Done")


def do_job(tab, row, verb, *typed):
    tab.choose(row)
    tab.choose(verb)
    confirm(tab, verb, *typed)
    tab.choose("Close")


def test_a_device_is_found_named_and_reserved(office, phone):
    address = lease(office, "printer", "BRN3C2AF4")
    find(phone, "brn3")
    phone.wait("#device-list", address)
    do_job(phone, MACS["printer"], "Name", "printer")
    do_job(phone, "printer", "Reserve", "192.0.2.30")
    assert lease(office, "printer") == "192.0.2.30"


def test_a_device_shows_its_traffic_and_is_blocked_and_unblocked(office, phone):
    lease(office, "laptop")
    assert_admitted(office, "laptop")
    find(phone, "laptop")
    phone.choose(MACS["laptop"])
    phone.wait("#details-list", "198.51.100.10")
    phone.choose("Block")
    confirm(phone, "Block", "games")
    phone.choose("Close")
    assert_refused(office, "laptop")
    phone.wait("#device-list .tag", "blocked")
    do_job(phone, MACS["laptop"], "Unblock")
    assert_admitted(office, "laptop")


def test_a_user_connects_with_the_qr_code_and_is_revoked(office, phone):
    active, _ = roles(office)
    active.run("hafwctl vpn add first --yes")  # Only root may set up the tunnel.
    go(phone, "vpn")
    phone.choose("Add a user")
    confirm(phone, "Add", "anna")
    connect_phone(office, "anna", 101, decode_modules(phone.qr_modules("#action svg")))
    phone.choose("Close")
    assert_admitted(office, "anna")
    phone.choose("anna")
    phone.choose("Revoke")
    phone.choose("Continue")
    confirm(phone, "Revoke")
    phone.choose("Close")
    assert_refused(office, "anna")
    assert "API token desk" in " ".join(active.run("hafwctl config history").split())
    assert "anna" in active.run("hafwctl api audit")


def test_the_gateways_are_switched_over_and_drained(office, phone):
    active, backup = roles(office)
    active.wait("hafwctl status", 60)
    go(phone, "overview")
    phone.choose(f"Switch over to {backup.name}")
    confirm(phone, "Switch over")
    phone.choose("Close")
    backup.wait("systemctl is-active dnsmasq && hafwctl status", 60)
    phone.choose(f"Drain {backup.name}")
    phone.choose("Continue")
    confirm(phone, "Drain")
    active.wait("systemctl is-active dnsmasq", 60)
    assert_admitted(office, "laptop")
