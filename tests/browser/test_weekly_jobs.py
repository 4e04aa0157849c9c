"""Test the weekly jobs in Chromium, by keyboard and at a phone's width, without a cluster."""

import pytest
from msgspec.structs import replace

from hafw.node.web import contract
from tests.support.chromium import wait_until
from tests.support.page import (
    HOSTILE,
    HOSTILE_SHOWN,
    VIEWS,
    asked,
    go,
    photograph,
    sign_in,
    wait_until_equal,
)
from tests.support.web import FULL_TOKEN, HOSTS_TOKEN, WRITE_TOKEN

pytestmark = [pytest.mark.gate("lab")]
MAC = "02:00:5e:10:00:02"


@pytest.fixture
def phone(tab):
    """A narrow tab with a token that has only the scope `hosts`."""
    tab.emulate(**VIEWS["phone"])
    sign_in(tab, HOSTS_TOKEN)
    tab.wait("#device-list", "printer")
    return tab


def consent(tab, backend, verb):
    """Confirm an action whose dry run is shown. Return the request, which equals that run."""
    tab.wait("#action li", "Something changes.")
    assert tab.run("document.querySelector('#action').scrollWidth <= innerWidth")
    [*_, tried] = asked(backend, contract.Change)
    assert tried.body.dry_run
    tab.choose(verb)
    tab.wait("#action", "Done")
    [*_, made] = asked(backend, contract.Change)
    assert replace(made, body=replace(made.body, dry_run=True)) == tried != made
    return made


@pytest.mark.parametrize(
    ("token", "has_state", "has_jobs"),
    [(HOSTS_TOKEN, False, True), (WRITE_TOKEN, True, False), (FULL_TOKEN, True, True)],
)
def test_the_page_offers_and_asks_only_what_the_token_allows(tab, token, has_state, has_jobs):
    sign_in(tab, token)
    tab.wait("#cluster" if has_state else "#device-list td")
    assert ("Devices" in tab.texts("nav a"), bool(tab.texts("#banner"))) == (has_jobs, has_state)
    assert 403 not in {at["response"]["status"] for at in tab.events("Network.responseReceived")}


def test_a_device_is_found_and_its_traffic_shown(phone, backend):
    phone.type("#device-words", "anna 5E:10")
    phone.press("Enter")
    search = contract.FindHosts(("anna", "5E:10"))
    wait_until(lambda: search in backend.requests, lambda: backend.requests)
    photograph(phone, "devices")
    phone.choose(MAC)
    phone.wait("#details-list", "2 Mbit/s")
    phone.wait("#details-facts", "24 Mbit/s down")
    assert asked(backend, contract.ReadHostTraffic) == [contract.ReadHostTraffic(MAC)]
    photograph(phone, "device")


@pytest.mark.parametrize(
    ("device", "verb", "typed", "expected"),
    [
        (MAC, "Name", ["Laptop "], contract.NameHost(contract.Naming(MAC, "laptop"))),
        (
            "printer", "Reserve", ["192.0.2.31"],
            contract.ReserveAddress(contract.Reservation("printer", "192.0.2.31")),
        ),
        ("printer", "Release", [], contract.ReserveAddress(contract.Reservation("printer", None))),
        (
            MAC, "Block", ["games", "1.5"],
            contract.BlockHost(contract.Blocking(MAC, 5400, why="games")),
        ),
        ("printer", "Forget", [], contract.ForgetHost(contract.HostJob("printer"))),
    ],
    ids=["name", "reserve", "release", "block", "forget"],
)  # fmt: skip
def test_a_job_is_done_by_keyboard_after_consent(phone, backend, device, verb, typed, expected):
    phone.choose(device)
    phone.choose(verb)
    for index, text in enumerate(typed, start=1):
        phone.type(f"#action label:nth-child({index}) input", text)
    if typed:
        phone.press("Enter")
    assert consent(phone, backend, verb) == expected
    phone.choose("Close")
    assert phone.run("document.activeElement.textContent") == device


def test_a_block_shows_its_author_and_ends(phone, backend):
    laptop = backend.answers["hosts"]["hosts"][1]
    ban = {"by": "API token anna", "at_s": 1.7e9, "why": "games", "left_s": None}
    laptop |= {"blocked": True, "ban": ban}
    phone.choose("Find")
    phone.wait("#device-list .tag", "blocked")
    phone.choose(MAC)
    phone.wait("#details-facts", "by API token anna: games")
    phone.choose("Unblock")
    laptop |= {"blocked": False, "ban": None}
    assert consent(phone, backend, "Unblock") == contract.UnblockHost(contract.HostJob(MAC))
    wait_until_equal(lambda: phone.texts("#device-list .tag"), [])


def test_a_profile_is_shown_once_and_a_user_is_revoked(phone, backend):
    go(phone, "vpn")
    phone.choose("Add a user")
    phone.type("#action input", "anna-phone")
    phone.press("Enter")
    phone.wait("#action li")
    assert "secret" not in phone.run("document.body.textContent")
    assert consent(phone, backend, "Add").name == "anna-phone"
    phone.wait("#action pre", "PrivateKey = secret")
    assert phone.qr_modules("#action svg") == backend.answers["profile"]["qr"]
    phone.choose("Close")
    wait_until_equal(lambda: "secret" in phone.run("document.body.textContent"), False)
    phone.choose("bob")
    phone.choose("Revoke")
    phone.choose("Continue")
    assert consent(phone, backend, "Revoke") == contract.RevokeVpnUser("bob", contract.Job())


def test_hostile_names_stay_text(phone, backend):
    ban = {"by": HOSTILE, "at_s": 0, "why": HOSTILE, "left_s": 60}
    backend.answers["hosts"]["hosts"][1] |= {"dhcp_name": HOSTILE, "blocked": True, "ban": ban}
    backend.answers["change"] |= {"effects": [HOSTILE], "warnings": [HOSTILE]}
    phone.choose("Find")
    phone.wait("#device-list", HOSTILE_SHOWN)
    assert phone.run("document.documentElement.scrollWidth <= innerWidth")
    phone.choose(MAC)
    phone.wait("#details-facts", HOSTILE_SHOWN)
    phone.choose("Unblock")
    phone.wait("#action li", HOSTILE_SHOWN)
    assert phone.run("document.querySelectorAll('body script, :is(main, dialog) img').length") == 0
    assert [request.name for request in asked(backend, contract.Change)] == [MAC]


def test_a_token_that_is_revoked_before_the_consent_changes_nothing(phone, backend):
    phone.choose("printer")
    phone.choose("Forget")
    phone.wait("#action li")
    backend.tokens.clear()
    phone.choose("Forget")
    phone.wait("#refused")
    assert all(request.body.dry_run for request in asked(backend, contract.Change))
