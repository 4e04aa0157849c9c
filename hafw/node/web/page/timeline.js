// Show the moves of all groups, the newest first.

import { byId, html, muted, show } from "./dom.js";
import { ago, dateAndClock, plural } from "./format.js";

const UNFOLDED = 5;

/** Return a move's tone, its kind and its route. The history writes "-" for no node. */
function describe({ group, from, to, planned }) {
  if (to === "-") return ["warning", "Damped", `${group}: ${from}`];
  if (from === "-") return ["good", "First holder", `${group}: ${to}`];
  if (from === to) return ["good", "New lease", `${group}: ${to}, which held it before`];
  const route = `${group}: ${from} → ${to}`;
  return planned ? ["good", "Switchover", route] : ["failure", "Failover", route];
}

function entry(move) {
  const [tone, kind, route] = describe(move);
  const timeMs = Date.parse(move.when);
  return html(
    "li",
    { "data-tone": tone },
    html("p", {}, html("b", {}, kind), ` of ${route}`),
    html("p", {}, move.why),
    muted(html("span", {}, ago(timeMs)), " · ", dateAndClock(timeMs)),
  );
}

export function showTimeline({ moves }) {
  const entries = moves.map(entry).reverse();
  const older = entries.splice(UNFOLDED);
  show(
    byId("timeline"),
    entries.length > 0 ? html("ol", {}, entries) : muted("No move has been recorded."),
    older.length > 0 && html("details", {}, html("summary", {}, plural(older.length, "older move")), html("ol", {}, older)),
  );
}
