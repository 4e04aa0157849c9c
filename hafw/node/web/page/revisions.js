// List the recent revisions, and compare two of them.

import { byId, html, muted, records, show } from "./dom.js";
import { dateAndClock, plural } from "./format.js";
import { noteFact, Query } from "./query.js";

const COLUMNS = [["Revision", "title"], ["State", "state"], ["Applied", "text"], ["Changed", "text"], ["Comment", "text"]];
const LINE_TAGS = { "+": "ins", "-": "del" };

const query = new Query("diff", "revisions/diff", render, { repeats: true });

let shown = null;

export function showRevisions({ revisions }) {
  const answer = JSON.stringify(revisions);
  if (answer === shown) return;
  shown = answer;
  const rows = [...revisions].reverse();
  const cells = (row) => [row.revision, row.state, `${dateAndClock(row.when)} by ${row.by}`, row.changes.join(", "), row.comment];
  show(byId("revision-list"), records(COLUMNS, rows.map(cells)) || muted("There is no revision yet. To create one: hafwctl config apply"));
  byId("diff-form").hidden = rows.length < 2;
  [byId("diff-new"), byId("diff-old")].forEach((choice, index) => {
    const compared = query.isAsked ? rows.findIndex((row) => String(row.revision) === choice.value) : -1;
    show(choice, rows.map((row) => html("option", {}, row.revision)));
    choice.selectedIndex = compared < 0 ? index : compared;
  });
  followPickers();
  noteFact("revisions", revisions);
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

function meaning(rows) {
  if (rows.length === 0) return html("p", {}, "The policy accepts and refuses the same connections as before.");
  return html("figure", { class: "diff" }, html("figcaption", {}, "What the change means"), rows.map((row) => html("span", {}, row.text)));
}

function render(answer) {
  return [
    muted(`${plural(answer.files.length, "file")} changed from revision ${answer.old} to ${answer.new}. URLs, commands and code are hidden.`),
    [answer.meaning && meaning(answer.meaning), answer.warnings.map((warning) => muted(warning)), answer.files.map(fileDifference)],
  ];
}

export function compareRevisions() {
  query.ask({ old: byId("diff-old").value, new: byId("diff-new").value });
}

/** Keep a difference that is shown in agreement with the pickers. */
export function followPickers() {
  if (query.isAsked) compareRevisions();
}
