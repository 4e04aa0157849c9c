"""`hafwctl top` in a terminal: keys, and the painting of what has changed. Shell."""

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

from hafw.cli.live.looking import Looking
from hafw.cli.live.screen import SORTS, Line, View, screen

_SCROLL = {"up": -1, "down": 1, "pageup": -10, "pagedown": 10, "home": -9999, "end": 9999}


class Lines(Widget):
    """Sends only the lines that have changed."""

    lines: tuple[Line, ...] = ()

    def show(self, lines: list[Line]) -> None:
        before, self.lines = self.lines, tuple(lines)
        if [cell_len(text) for text, _ in before] != [cell_len(text) for text, _ in lines]:
            self.refresh()
        for y, (old, new) in enumerate(zip(before, lines, strict=False)):
            if old != new:
                used = max(cell_len(text.rstrip()) for text, _ in (old, new))
                self.refresh(Region(0, y, used, 1))

    def render_line(self, y: int) -> Strip:
        text, style = self.lines[y] if y < len(self.lines) else ("", "")
        return Strip([Segment(text, Style.parse(style))]).adjust_cell_length(self.size.width)


class Top(App[None], inherit_bindings=False):
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, looking: Looking) -> None:
        super().__init__(ansi_color=True)  # The terminal's own colours, be it light or dark.
        self._looking, self._view, self._lines = looking, View(), Lines()
        self._shown = copy(looking.seen)
        self._outdated = threading.Event()
        """The flows that are shown: by another filter, or by a move."""

    def compose(self) -> ComposeResult:
        yield self._lines

    def on_mount(self) -> None:
        at_flows = self._looking.at_flows, self._outdated
        for work in ((self._look_at_cluster, threading.Event()), at_flows):
            threading.Thread(target=self._repeat, args=work, daemon=True).start()

    def _look_at_cluster(self) -> None:
        before = self._looking.seen.held
        self._looking.at_cluster()
        if self._looking.seen.held != before:
            self._outdated.set()

    def _repeat(self, look: Callable[[], None], woken: threading.Event) -> None:
        try:
            while True:
                woken.clear()
                if not self._view.paused:
                    look()
                    self.call_later(self._paint)
                woken.wait(self._looking.interval_s)
        except Exception as error:  # noqa: BLE001  # Raised again: the screen must not just stand.
            self.call_later(_raise, error)

    def on_resize(self) -> None:
        self.call_after_refresh(self._paint)

    def on_key(self, event: events.Key) -> None:
        view, key = self._view, event.key
        if key == "ctrl+c" or (key == "q" and view.typed is None):
            self.exit()
        elif key == "escape":
            self._choose("")
        elif view.typed is not None:
            view.refusal = ""
            if key == "enter":
                self._choose(view.typed)
            elif key == "backspace":
                view.typed = view.typed[:-1]
            elif event.is_printable:
                view.typed += event.character or ""
        elif key == "slash":
            view.typed = self._looking.seen.words
        elif key in ("a", "c", "h", "f"):
            view.page, view.scrolled = key, 0
        elif key == "s":
            view.sort, view.scrolled = SORTS[(SORTS.index(view.sort) + 1) % len(SORTS)], 0
        elif key == "p":
            view.paused = not view.paused
        else:
            view.scrolled += _SCROLL.get(key, 0)
        self._paint()

    def on_paste(self, event: events.Paste) -> None:
        if self._view.typed is not None:
            self._view.typed += event.text
            self._paint()

    def _choose(self, words: str) -> None:
        try:
            self._looking.choose(words)
        except ValueError as error:
            self._view.refusal = str(error)
        else:
            self._view.typed, self._view.refusal, self._view.paused = None, "", False
            self._outdated.set()

    def _paint(self) -> None:
        if not self._view.paused:
            self._shown = copy(self._looking.seen)
        self._lines.show(screen(self._shown, self._view, *self.size))


def _raise(error: Exception) -> None:
    raise error
