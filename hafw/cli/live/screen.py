"""Lay out the screen of `hafwctl top` for a terminal of any size. Pure.

Columns of figures have fixed widths, so that unchanged lines need no redrawing.
"""

from __future__ import annotations

import textwrap
from dataclasses import dataclass, field

from rich.cells import cell_len, set_cell_size

from hafw.cli.live.flow_stats import FlowStats, Talker
from hafw.cli.traffic.rows import endpoints
from hafw.status.flood import lag_warnings
from hafw.status.model import StatusDocument, TrafficColumns
from hafw.status.overview import first_line, is_at_risk, root_causes, worst_first
from hafw.status.verdict import newest_reports
from hafw.status.watch_events import describe_move, holders, member_states, printable

Line = tuple[str, str]
"""A line's text and its style."""
SORTS = ("bits", "packets", "size")
KEYS = "q quit  a all  c cluster  h hosts  f flows  s sort  / filter  p pause"
MANY_FLOWS = 1000
"""From this count on, the hosts with the most flows are named. A flood may have few bits."""


@dataclass(slots=True)
class TopData:
    """The data that `hafwctl top` shows: the latest status, traffic rates and flow statistics.

    `nodes` has each node's role, and `rates` its packets and bits per second. `words` is the
    filter. `walked` counts the entries that the current dump has read.
    """

    nodes: dict[str, str]
    document: StatusDocument
    error: str = ""
    clock: str = ""
    traffic: dict[str, TrafficColumns] = field(default_factory=dict)
    rates: dict[str, tuple[float, float]] = field(default_factory=dict)
    counted: FlowStats | None = None
    words: str = ""
    hint: str = ""
    walked: int = 0
    walk_s: float = 0.0

    @property
    def held(self) -> dict[str, str | None]:
        """The holder of each group."""
        return {name: row["holder"] for name, row in holders(self.document).items()}

    def update(self, document: StatusDocument) -> None:
        """Store a new status document, and update each node's traffic rates from it."""
        for row in newest_reports(document):
            node = row["of"]
            now = row.get("traffic")
            if not now:
                self.rates.pop(node, None)
            elif now != (before := self.traffic.setdefault(node, now)):
                span_s = now["at_s"] - before["at_s"]
                packets = now["packets"] - before["packets"]
                size = now["bytes"] - before["bytes"]
                self.traffic[node] = now
                if span_s > 0 and min(packets, size) >= 0:
                    self.rates[node] = packets / span_s, 8 * size / span_s
                else:  # The node has rebooted.
                    self.rates.pop(node, None)
        self.document = document
        self.error = ""


@dataclass(slots=True)
class TopSettings:
    """The display settings of `hafwctl top` that the user has chosen with keys.

    `typed` is the filter that is being edited, and `refusal` says why it is invalid.
    """

    page: str = "a"
    sort: str = SORTS[0]
    scrolled: int = 0
    paused: bool = False
    typed: str | None = None
    refusal: str = ""


def short(number: float | None) -> str:
    """Format a number in at most five characters, with an SI prefix."""
    if number is None:
        return "-"
    power = next(power for power in range(7) if number < 999.5 * 1000**power or power == 6)
    return f"{number / 1000**power:.3g}{' kMGTPE'[power]}" if power else f"{number:.0f}"


def screen(seen: TopData, view: TopSettings, width: int, height: int) -> list[Line]:
    """Return the screen of `hafwctl top` as exactly `height` lines of `width` cells.

    `view.scrolled` is clamped to the content.
    """
    document = seen.document
    room = max(0, height - 2)
    verdict = f"not known: {seen.error}" if seen.error else first_line(document)
    style = "bold red"
    if document["healthy"] and not seen.error:
        style = "bold yellow" if is_at_risk(document) else "bold green"
    head = f"{_fitted(verdict, width - 9)} {'PAUSED' if view.paused else seen.clock:>8}", style
    body: list[Line] = []
    if view.page in "ac" and not seen.error:
        body = [*_nodes(seen), *_groups(document)]
        problems = _problems(document, width if view.page == "c" else None)
        if view.page == "a":
            body = _some(body, max(3, room // 2))
            problems = _some(problems, max(2, room // 8))
        body += [*problems, ("", "")]
    if view.page != "c":
        body += _states(seen, width)
    fixed = 0 if view.page == "c" else len(body) + 1
    if seen.counted and view.page in "ah":
        hosts = _hosts(seen.counted, view.sort)
        body += hosts if view.page == "h" else hosts[: max(2, (room - len(body)) * 2 // 5)]
    if seen.counted and view.page in "af":
        fixed = len(body) + 1
        body += _flows(seen.counted, view.sort, width)
    view.scrolled = max(0, min(view.scrolled, len(body) - room))
    body = body[:fixed] + body[fixed + view.scrolled :] + [("", "")] * room
    foot = KEYS
    if view.typed is not None:
        hint = "address, network, port, protocol, state or gateway; Enter"
        foot = view.refusal or f"filter: {view.typed}_  {'' if view.typed else hint}"
    lines = [head, *body[:room], (foot, "reverse")][:height]
    return [(_fitted(text, width), style) for text, style in lines]


def _fitted(text: str, width: int) -> str:
    """Pad or cut a text to exactly `width` cells. A cut is marked with ``>``."""
    text = printable(text).rstrip()
    if cell_len(text) > width:
        text = set_cell_size(text, max(0, width - 1)) + ">"
    return set_cell_size(text, max(0, width))


def _some(lines: list[Line], most: int) -> list[Line]:
    """Cut a list of lines to `most`, ending with a line that counts the rest."""
    if len(lines) <= most:
        return lines
    return [*lines[: most - 1], (f"and {len(lines) - most + 1} more: key c", "")]


def _nodes(seen: TopData) -> list[Line]:
    """Return the lines of the node table: state, rates, entries, lag and groups carried."""
    document = seen.document
    reports = {row["of"]: row for row in newest_reports(document)}
    heard = {row["peer"] for row in document["peers"] if row["alive"]}
    silent = {row["peer"] for row in document["peers"]} - heard
    states = member_states(document)
    held = holders(document)
    form = f"{{:{max(5, *map(len, seen.nodes))}}}  {{:11}} {{:>6}} {{:>6}} {{:>7}} {{:>5}}  {{}}"
    lines = [(form.format("NODE", "STATE", "BIT/S", "PKT/S", "ENTRIES", "LAG", "CARRIES"), "bold")]
    for node, role in seen.nodes.items():
        report = None if node in silent else reports.get(node)
        carries = {name: name for name, row in sorted(held.items()) if row["holder"] == node}
        state = "ACTIVE" if carries else "BACKUP" if role == "gateway" else role
        for row in document["balance"]:
            if row["owner"] == node and row["share"]:
                carries[row["group"]] = f"{row['group']} {row['share']:.0%}"
        faults = {
            "unreachable": node in silent,
            "no report": not report,
            "daemon down": report and not report["up"],
            "unfit": report and report["unfit"],
            "not synced": report and (report["not_synced"] or lag_warnings(document, node)),
            states.get(node, ""): states.get(node, "online") != "online",
        }
        fault = next((word for word, holds in faults.items() if holds), "")
        packets, bits = seen.rates.get(node, (None, None)) if report else (None, None)
        traffic = report.get("traffic") if report else None
        entries = traffic["entries"] if traffic else None
        figures = map(short, (bits, packets, entries, report["lag_deltas"] if report else None))
        text = form.format(node, fault or state, *figures, ", ".join(carries.values()))
        lines.append((text, "red" if fault else "green" if state == "ACTIVE" else ""))
    return lines


def _groups(document: StatusDocument) -> list[Line]:
    """Return the lines of the group table: holder, lease and last move."""
    held = holders(document)
    moves = {row["group"]: row for row in sorted(document["moves"], key=lambda row: row["when"])}
    form = f"{{:{max(5, 0, *map(len, held))}}}  {{:11}} {{:>6}}  {{}}"
    lines = [(form.format("GROUP", "ACTIVE", "LEASE", "LAST MOVE"), "bold")]
    for name, row in sorted(held.items()):
        holder = {None: "not known", "-": "NOBODY"}.get(row["holder"], row["holder"])
        lease = f"{row['lease_left_ms']:.0f} ms" if row["lease_left_ms"] else "-"
        move = describe_move(moves[name]) if name in moves else ""
        style = "red" if holder != row["holder"] else ""
        lines.append((form.format(name, holder, lease, move), style))
    return lines


def _problems(document: StatusDocument, width: int | None) -> list[Line]:
    """Return a line for each root cause. With a `width`, wrap it and add the remedy."""
    lines = []
    for failures in (True, False):
        for root in root_causes(worst_first(document), failures=failures):
            texts = [f"! {', '.join(root.scopes)}: {root.text}"]
            if width:
                if root.do:
                    texts.append(f"  -> {root.do}")
                wrap = textwrap.TextWrapper(max(20, width), subsequent_indent="     ").wrap
                texts = [line for text in texts for line in wrap(text)]
            lines += [(text, "red" if failures else "yellow") for text in texts]
    return lines


def _states(seen: TopData, width: int) -> list[Line]:
    """Return the lines that count the flows by state, or show the progress of the first dump."""
    hint = [(seen.hint, "yellow")] if seen.hint else []
    if seen.counted is None:
        return hint or [(f"reading flows: {short(seen.walked)}", "")]
    states = seen.counted.states
    text = f"{short(states.total())} flow{'' if states.total() == 1 else 's'}"
    text += f" of '{seen.words}'" if seen.words else ""
    if seen.counted.sampled:
        text += f" in a sample of {short(seen.counted.sampled)} entries"
    text += f" (a table scan takes {seen.walk_s:.0f} s)" if seen.walk_s > 2 else ""
    text += ": " if states else ""
    text += ", ".join(f"{short(count)} {state}" for state, count in states.most_common())
    lines = textwrap.wrap(text, max(20, width))
    if states.total() >= MANY_FLOWS:
        # The first two are named, because a flood's target has as many flows as its source.
        hosts = sorted(seen.counted.hosts, key=lambda host: -host["flows"])[:2]
        names = ", ".join(f"{host['name']} ({short(host['flows'])})" for host in hosts)
        lines += textwrap.wrap(f"most flows: {names}", max(20, width))
    return [(line, "") for line in lines] + hint


def _ranked(rows: list[Talker], sort: str, size: str) -> tuple[str, list[tuple[str, Talker]]]:
    """Sort hosts or flows; return the heading of their figures, and each row with its figures."""
    sort_key = size if sort == "size" else sort
    heads = {"bits": "BIT/S", "packets": "PKT/S", size: size.upper()}
    rows = sorted(rows, key=lambda row: (-(row[sort_key] or 0), -(row[size] or 0), row["name"]))
    titles = [f"*{head}" if key == sort_key else head for key, head in heads.items()]
    heading = " ".join(f"{title:>6}" for title in titles)
    return heading, [(" ".join(f"{short(row[key]):>6}" for key in heads), row) for row in rows]


def _hosts(counted: FlowStats, sort: str) -> list[Line]:
    """Return the lines of the table of the busiest hosts."""
    head, rows = _ranked(counted.hosts, sort, "flows")
    return [
        (f"{head}  HOST", "bold"),
        *((f"{figures}  {row['name']}", "") for figures, row in rows),
    ]


def _flows(counted: FlowStats, sort: str, width: int) -> list[Line]:
    """Return the lines of the table of the busiest flows."""
    head, rows = _ranked(counted.flows, sort, "bytes")
    titles = {"owner": "BY", "state": "STATE", "protocol": "FLOW", "name": ""}
    owner_width = max([2, *(len(row["owner"]) for _, row in rows)])
    lines = []
    for figures, row in [(head, titles), *rows]:
        state = f"{row['state']:11} " if width >= 100 else ""
        begun = f"{figures}  {row['owner']:{owner_width}} {state}{row['protocol']} "
        texts = [begun + row["name"]]
        if len(texts[0]) > width and row is not titles:  # Never cut an IPv6 address.
            source, destination = endpoints(row)
            texts = [begun + source, "to ".rjust(len(begun)) + destination]
        lines += [(text, "bold" if row is titles else "") for text in texts]
    return lines
