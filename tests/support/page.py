"""What the browser tests of the web page share."""

from tests.support.chromium import SCREENSHOTS, wait_until
from tests.support.web import READ_TOKEN

VIEWS = {
    "light": {},
    "dark": {"scheme": "dark"},
    "phone": {"width": 320, "height": 740},
}
MARKUP = "<img src=x onerror=alert(1)><script>alert(1)</script>&amp;\"'"
HOSTILE = f"{MARKUP}\u202e\x1b[31m{'W' * 120}"
HOSTILE_SHOWN = f"{MARKUP}\ufffd\ufffd[31m{'W' * 120}"


def sign_in(tab, token=READ_TOKEN):
    tab.type("#token", token)
    tab.press("Enter")


def photograph(tab, name):
    """Take a screenshot in each view, and assert that the page never scrolls sideways."""
    width, height = tab.run("[innerWidth, innerHeight]")
    for view, settings in VIEWS.items():
        tab.emulate(**settings)
        tab.screenshot(SCREENSHOTS / f"{name}-{view}.png")
        assert tab.run("document.documentElement.scrollWidth <= innerWidth"), view
    tab.emulate(width=width, height=height)


def go(tab, view):
    """Open a view through the menu."""
    tab.wait(f"nav a[href='#{view}']")
    tab.run(f"document.querySelector(`nav a[href='#{view}']`).click()")
    tab.wait(f"nav a[href='#{view}'][aria-current]")


def wait_until_equal(read, expected):
    wait_until(lambda: read() == expected, lambda: f"{read()} is not {expected}")


def asked(backend, kind):
    return [request for request in backend.requests if isinstance(request, kind)]
