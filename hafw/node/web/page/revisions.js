// List the recent revisions, and compare two of them.

import { byId, html, muted, records, show } from "./dom.js";
import { dateAndClock, plural } from "./format.js";
import { refreshPolicy } from "./policy.js";
import { query } from "./query.js";

const COLUMNS = [["Revision", "title"], ["State", "state"], ["Applied", "text"], ["Changed", "text"]];
const LINE_TAGS = { "+": "ins", "-": "del" };

let shown = null;

export function showRevisions({ revisions }) {
  const answer = JSON.stringify(revisions);
  if (answer === shown) return;
  if (shown) refreshPolicy();
  shown = answer;
  const rows = [...revisions].reverse();
  const cells = (row) => [row.revision, row.state, `${dateAndClock(row.when)} by ${row.by}`, row.changes.join(", ")];
  show(byId("revision-list"), records(COLUMNS, rows.map(cells)) || muted("There is no revision yet. To create one: hafwctl config apply"));
  byId("diff-form").hidden = rows.length < 2;
  [byId("diff-new"), byId("diff-old")].forEach((choice, index) => {
    show(choice, rows.map((row) => html("option", {}, row.revision)));
    choice.selectedIndex = index;
  });
}

function fileDifference({ file, lines, truncated }) {
  return html(
    "figure",
    { class: "diff" },
    html("figcaption", {}, file),
    lines.map((line) => html(LINE_TAGS[line[0]] ?? "span", {}, line === "@@" ? "  …" : `${line[0]} ${line.slice(1)}`)),
    truncated && muted("There are more differences. To see all: hafwctl config diff"),
    !truncated && lines.length === 0 && muted("Only comments or the layout differ."),
  );
}

export function compareRevisions() {
  query("diff", "revisions/diff", { old: byId("diff-old").value, new: byId("diff-new").value }, (answer) => [
    muted(`${plural(answer.files.length, "file")} changed from revision ${answer.old} to ${answer.new}. URLs, commands and code are hidden.`),
    answer.files.map(fileDifference),
  ]);
}
