// Show each problem and warning with its remedy, and the notes.

import { byId, html, muted, show } from "./dom.js";
import { plural, some } from "./format.js";

function folded(noun, lines) {
  const items = lines.map((line) => html("li", {}, line));
  const summary = html("summary", {}, plural(lines.length, noun));
  return lines.length > 0 && html("details", {}, summary, html("ul", {}, items));
}

function condition(tone, label, { title, remedy, consequences }) {
  return html(
    "article",
    { class: "card condition", "data-tone": tone },
    html("h2", {}, html("span", { class: "tag" }, label), " ", title),
    remedy
      ? html("p", { class: "remedy" }, html("b", {}, "What to do "), html("code", {}, remedy))
      : muted("For details, run ", html("code", {}, "hafwctl status -v"), " on a node."),
    folded("consequence", consequences.map((row) => `${some(row.scopes)}: ${row.text}`)),
  );
}

/** Repeat the first problem or warning in a bar, for a reader who has scrolled down. */
function showReminder({ urgency, problems, warnings }) {
  const [first, ...others] = [...problems, ...warnings];
  const more = others.length > 0 && ` (and ${others.length} more)`;
  byId("reminder").dataset.tone = urgency === "alarm" ? "failure" : "warning";
  show(byId("reminder"), first && [first.title, more]);
}

export function watchBanner() {
  const observer = new IntersectionObserver((entries) => {
    byId("reminder").hidden = entries.at(-1).isIntersecting;
  });
  observer.observe(byId("banner"));
}

export function showConditions(overview, status) {
  showReminder(overview);
  show(
    byId("conditions"),
    overview.problems.map((cause) => condition("failure", "Problem", cause)),
    overview.warnings.map((cause) => condition("warning", "Warning", cause)),
  );
  const note = (row) => (row.node === "-" ? row.note : `${row.node}: ${row.note}`);
  show(byId("notes"), folded("note", status.notes.map(note)));
}
