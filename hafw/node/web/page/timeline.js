// Show the moves of all groups, the newest first.

import { byId, html, muted, show } from "./dom.js";
import { ago, dateAndClock, plural } from "./format.js";

const UNFOLDED = 5;

/** Return a move's tone, its kind and a sentence. The history writes "-" for no node. */
function describe({ group, from, to, planned }) {
  if (to === "-") return ["warning", "Held back", `${from} has failed repeatedly, so group ${group} avoids it for a while.`];
  if (from === "-") return ["good", "Start", `${to} became ACTIVE for group ${group}.`];
  if (from === to) return ["good", "Resumed", `${to} became ACTIVE for group ${group} again.`];
  if (planned) return ["good", "Switchover", `${from} handed group ${group} over to ${to}.`];
  return ["failure", "Failover", `${to} took group ${group} over from ${from}.`];
}

function entry(move) {
  const [tone, kind, sentence] = describe(move);
  const timeMs = Date.parse(move.when);
  return html(
    "li",
    { "data-tone": tone },
    html("p", {}, html("b", {}, kind), `: ${sentence}`),
    move.why && muted(`Reason: ${move.why}`),
    muted(html("span", {}, ago(timeMs)), " · ", dateAndClock(timeMs)),
  );
}

export function showTimeline({ moves }) {
  const entries = moves.map(entry).reverse();
  const older = entries.splice(UNFOLDED);
  show(
    byId("timeline"),
    entries.length > 0 ? html("ol", {}, entries) : muted("There has been no failover or switchover."),
    older.length > 0 && html("details", {}, html("summary", {}, plural(older.length, "older move")), html("ol", {}, older)),
  );
}
