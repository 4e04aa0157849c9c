"""The terminal application of `hafwctl top`: key handling and redrawing. Shell."""

from __future__ import annotations

import threading
from collections.abc import Callable
from copy import copy

from rich.cells import cell_len
from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.app import App, ComposeResult
from textual.geometry import Region
from textual.strip import Strip
from textual.widget import Widget

from hafw.cli.live.poller import TopPoller
from hafw.cli.live.screen import SORTS, Line, TopSettings, screen

_SCROLL = {"up": -1, "down": 1, "pageup": -10, "pagedown": 10, "home": -9999, "end": 9999}


class Lines(Widget):
    """A widget that shows styled lines, and redraws only those that have changed."""

    lines: tuple[Line, ...] = ()

    def show(self, lines: list[Line]) -> None:
        """Replace the lines, and mark the changed ones for redrawing."""
        before = self.lines
        self.lines = tuple(lines)
        if [cell_len(text) for text, _ in before] != [cell_len(text) for text, _ in lines]:
            self.refresh()
        for y, (old, new) in enumerate(zip(before, lines, strict=False)):
            if old != new:
                used = max(cell_len(text.rstrip()) for text, _ in (old, new))
                self.refresh(Region(0, y, used, 1))

    def render_line(self, y: int) -> Strip:
        """Return the line in row `y` for Textual to draw."""
        text, style = self.lines[y] if y < len(self.lines) else ("", "")
        return Strip([Segment(text, Style.parse(style))]).adjust_cell_length(self.size.width)


class Top(App[None], inherit_bindings=False):
    """The Textual application of `hafwctl top`."""

    ENABLE_COMMAND_PALETTE = False

    def __init__(self, looking: TopPoller) -> None:
        super().__init__(ansi_color=True)  # Keep the terminal's own colours, light or dark.
        self._poller = looking
        self._view = TopSettings()
        self._lines = Lines()
        self._shown = copy(looking.seen)
        self._outdated = threading.Event()
        """Set when a new filter or a move has made the displayed flows obsolete."""

    def compose(self) -> ComposeResult:
        """Yield the application's only widget."""
        yield self._lines

    def on_mount(self) -> None:
        """Start the two threads that poll the status and the flows."""
        poll_flows = self._poller.poll_flows, self._outdated
        for work in ((self._poll_cluster, threading.Event()), poll_flows):
            threading.Thread(target=self._repeat, args=work, daemon=True).start()

    def _poll_cluster(self) -> None:
        """Poll the status, and have the flows read again if a group has moved."""
        before = self._poller.seen.held
        self._poller.poll_status()
        if self._poller.seen.held != before:
            self._outdated.set()

    def _repeat(self, poll: Callable[[], None], woken: threading.Event) -> None:
        """Poll and redraw at each interval, or sooner when `woken` is set, unless paused."""
        try:
            while True:
                woken.clear()
                if not self._view.paused:
                    poll()
                    self.call_later(self._redraw)
                woken.wait(self._poller.interval_s)
        except Exception as error:  # noqa: BLE001  # Raised again: the screen must not just stand.
            self.call_later(_raise, error)

    def on_resize(self) -> None:
        """Redraw the screen for the terminal's new size."""
        self.call_after_refresh(self._redraw)

    def on_key(self, event: events.Key) -> None:
        """Handle a key: quit, edit the filter, or change the page, sorting, pause or scrolling."""
        view = self._view
        key = event.key
        if key == "ctrl+c" or (key == "q" and view.typed is None):
            self.exit()
        elif key == "escape":
            self._apply_filter("")
        elif view.typed is not None:
            view.refusal = ""
            if key == "enter":
                self._apply_filter(view.typed)
            elif key == "backspace":
                view.typed = view.typed[:-1]
            elif event.is_printable:
                view.typed += event.character or ""
        elif key == "slash":
            view.typed = self._poller.seen.words
        elif key in ("a", "c", "h", "f"):
            view.page = key
            view.scrolled = 0
        elif key == "s":
            view.sort = SORTS[(SORTS.index(view.sort) + 1) % len(SORTS)]
            view.scrolled = 0
        elif key == "p":
            view.paused = not view.paused
        else:
            view.scrolled += _SCROLL.get(key, 0)
        self._redraw()

    def on_paste(self, event: events.Paste) -> None:
        """Append pasted text to the filter that is being typed."""
        if self._view.typed is not None:
            self._view.typed += event.text
            self._redraw()

    def _apply_filter(self, words: str) -> None:
        """Apply a filter, or show why it is invalid."""
        try:
            self._poller.set_filter(words)
        except ValueError as error:
            self._view.refusal = str(error)
        else:
            self._view.typed = None
            self._view.refusal = ""
            self._view.paused = False
            self._outdated.set()

    def _redraw(self) -> None:
        """Redraw the screen, with the latest data unless it is paused."""
        if not self._view.paused:
            self._shown = copy(self._poller.seen)
        self._lines.show(screen(self._shown, self._view, *self.size))


def _raise(error: Exception) -> None:
    """Raise a polling thread's exception in the application's thread."""
    raise error
