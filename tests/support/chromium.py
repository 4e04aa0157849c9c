"""Drive a headless Chromium over the DevTools protocol, on a pair of pipes.

The browser is the program in the variable CHROMIUM, or else `chromium` in PATH.
"""

import base64
import json
import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

SCREENSHOTS = Path(__file__).resolve().parents[2] / "build/screenshots"
PATIENCE_S = 60.0
POLL_S = 0.2
KEY_CODES = {"Tab": 9, "Enter": 13}


def wait_until(claim, describe):
    """Poll `claim` slowly, because each question takes time from the page under test."""
    deadline = time.monotonic() + PATIENCE_S
    while not claim():
        assert time.monotonic() < deadline, describe()
        time.sleep(POLL_S)


class Browser:
    """A running browser. `events` has the events of all tabs that have arrived so far."""

    def __init__(self, process):
        self._process, self._calls, self._unread = process, 0, b""
        self.events = []

    def call(self, method, session=None, **params):
        """Send a command and return its result. Each message is JSON that ends in a zero byte."""
        self._calls += 1
        command = {"id": self._calls, "method": method, "params": params}
        command |= {"sessionId": session} if session else {}
        self._process.stdin.write(json.dumps(command).encode() + b"\0")
        self._process.stdin.flush()
        while (message := self._receive()).get("id") != self._calls:
            self.events.append(message)
        if "error" in message:
            raise BrowserError(f"{method}: {message['error']}")
        return message["result"]

    def _receive(self):
        while b"\0" not in self._unread:
            data = self._process.stdout.read1()
            assert data, "the browser has ended"
            self._unread += data
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    @contextmanager
    def tab(self):
        target = self.call("Target.createTarget", url="about:blank")
        try:
            yield Tab(
                self, self.call("Target.attachToTarget", **target, flatten=True)["sessionId"]
            )
        finally:
            self.call("Target.closeTarget", **target)


class BrowserError(Exception):
    """The browser has refused a command, for example because the page was being replaced."""


class Tab:
    """One tab, with what a user can do in it."""

    def __init__(self, browser, session):
        self._browser, self._session = browser, session
        for domain in ("Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.emulate()

    def call(self, method, **params):
        return self._browser.call(method, self._session, **params)

    def emulate(self, *, width=1280, height=800, scheme="light"):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.call("Emulation.setEmulatedMedia", features=features)

    def open(self, url):
        self.call("Page.navigate", url=url)

    def run(self, script):
        """Return the value of a JavaScript expression, or of the promise that it gives."""
        answer = self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def texts(self, selector):
        """Return the text of each matching element that is displayed."""
        return self.run(
            f"[...document.querySelectorAll({json.dumps(selector)})]"
            ".filter((at) => at.checkVisibility()).map((at) => at.textContent)"
        )

    def wait(self, selector, text=""):
        """Wait until a matching element is displayed and contains `text`."""

        def found():
            try:
                return any(text in each for each in self.texts(selector))
            except BrowserError:
                return False

        def what():
            return f"{selector} with {text!r} in: {self.run('document.body.innerText')}"

        wait_until(found, what)

    def press(self, key):
        keys = {"key": key, "windowsVirtualKeyCode": KEY_CODES[key]}
        self.call("Input.dispatchKeyEvent", type="keyDown", text="\r" * (key == "Enter"), **keys)
        self.call("Input.dispatchKeyEvent", type="keyUp", **keys)

    def choose(self, label):
        """Reach the button whose text begins with `label` by the Tab key alone, and press it."""
        self.wait("dialog[open] button, body:not(:has(dialog[open])) button", label)
        for _ in range(100):
            focused = self.run("document.activeElement.closest('button')?.textContent ?? ''")
            if focused.startswith(label):
                return self.press("Enter")
            self.press("Tab")
        raise AssertionError(f"the Tab key does not reach {label}")

    def qr_modules(self, selector):
        """Return the rows of a QR code as the browser draws it, with 1 for a dark module."""
        return self.run(f"""{{
            const image = document.querySelector({selector!r});
            const places = [...Array(image.viewBox.baseVal.width).keys()].map((at) => at + 0.5);
            const isDark = (x, y) => image.firstChild.isPointInFill(new DOMPoint(x, y));
            places.map((y) => places.map((x) => Number(isDark(x, y))).join(""))
        }}""")

    def type(self, selector, text):
        """Replace the content of a text field."""
        self.run(f"{{ const at = document.querySelector({selector!r}); at.focus(); at.select() }}")
        self.call("Input.insertText", text=text)

    def screenshot(self, file, height=None):
        """Write a PNG file of the whole page, or of its top."""
        self.run("scrollTo(0, 0); new Promise(requestAnimationFrame)")
        size = self.call("Page.getLayoutMetrics")["cssContentSize"]
        clip = size | {"height": height or size["height"], "scale": 1}
        image = self.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(base64.b64decode(image["data"]))

    def events(self, method):
        return [
            event["params"]
            for event in self._browser.events
            if event.get("method") == method and event.get("sessionId") == self._session
        ]

    def errors(self):
        """Return the uncaught exceptions, and what the content security policy has blocked."""
        logged = [event["entry"] for event in self.events("Log.entryAdded")]
        blocked = [at for at in logged if at["level"] == "error" and at["source"] != "network"]
        return self.events("Runtime.exceptionThrown") + blocked


@contextmanager
def chromium(directory, prefix=()):
    """Yield a browser with its profile and log in `directory`. `prefix` precedes its command."""
    program = os.environ.get("CHROMIUM") or shutil.which("chromium")
    assert program, "there is no chromium: run `make install-system`, or set CHROMIUM"
    options = [
        "--headless",
        "--no-sandbox",  # The tests run as root.
        "--disable-background-networking",
        "--disable-dev-shm-usage",
        "--hide-scrollbars",
        "--remote-debugging-pipe",
        f"--user-data-dir={directory / 'profile'}",
    ]
    # The browser reads commands from descriptor 3, and answers on descriptor 4.
    shell = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        (directory / "chromium.log").open("wb") as log,
        subprocess.Popen([*prefix, *shell, program, *options], **pipes, stderr=log) as process,
    ):
        try:
            yield Browser(process)
        finally:
            process.terminate()
