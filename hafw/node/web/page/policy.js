// Show one table of the policy in force, a page at a time. The node does the searching.

import { byId, html, muted, records } from "./dom.js";
import { count, plural, scaled } from "./format.js";
import { onSubmit, Query } from "./query.js";
import { isInView, onOpen } from "./views.js";

const LIMIT = 100;
const REFRESH_MS = 5000;
const REST_FACTOR = 10; // A large policy is slow to read, so the node rests this many times as long.
const TONES = { accept: "good", drop: "failure", reject: "failure" };
const COLUMNS = [["Rule", "title"], ["Action", "word"], ["Settings", "text"], ["Packets", "number"], ["Bytes", "number"]];

let search = {};
let offset = 0;

export function actionTag(action) {
  return html("span", action in TONES ? { class: "tag", "data-tone": TONES[action] } : {}, action);
}

function cells(row) {
  const { comment, action, disabled, ...others } = row.settings;
  const isDisabled = disabled === "true";
  const settings = Object.entries(isDisabled && action ? { action, ...others } : others);
  return [
    [row.rule, comment && html("small", {}, comment)],
    isDisabled ? html("i", {}, "disabled") : action && actionTag(action),
    settings.map(([key, value]) => [html("span", { class: "setting" }, html("i", {}, key), " ", value), " "]),
    count(row.packets),
    scaled(row.bytes, "B"),
  ];
}

function render({ node, total, matching, rows }) {
  byId("policy-pages").hidden = offset === 0 && matching <= LIMIT;
  byId("policy-previous").disabled = offset === 0;
  byId("policy-next").disabled = offset + LIMIT >= matching;
  const range = rows.length > 0 && rows.length < matching ? `${count(offset + 1)}–${count(offset + rows.length)} of ` : "";
  const found = matching < total ? `${plural(matching, "matching rule")} among ${count(total)}` : plural(total, "rule");
  return [muted(`${range}${found} on ${node}.`), records(COLUMNS, rows.map(cells))];
}

const query = new Query("policy", "policy", render, { repeats: true });

function showPage(first) {
  offset = Math.max(0, first);
  query.ask({ ...search, offset, limit: LIMIT });
}

/** Show the first page of a new search, or the current page again with new counters. */
function refreshPolicy() {
  const wanted = { table: byId("policy-table").value, q: byId("policy-words").value.trim() };
  const isSame = wanted.table === search.table && wanted.q === search.q;
  search = wanted;
  showPage(isSame ? offset : 0);
}

/** Renew the counters while somebody can see them. */
async function followCounters() {
  const begunMs = performance.now();
  if (isInView("rules")) await query.refresh();
  setTimeout(followCounters, Math.max(REFRESH_MS, REST_FACTOR * (performance.now() - begunMs)));
}

export function startPolicy() {
  onSubmit(byId("policy-search"), refreshPolicy);
  byId("policy-table").addEventListener("change", refreshPolicy);
  byId("policy-previous").addEventListener("click", () => showPage(offset - LIMIT));
  byId("policy-next").addEventListener("click", () => showPage(offset + LIMIT));
  onOpen("rules", refreshPolicy);
  setTimeout(followCounters, REFRESH_MS);
}
