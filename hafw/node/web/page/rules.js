// Show the named rules and the counters of this node, filtered by name.

import { byId, muted, show, table } from "./dom.js";
import { count, plural, scaled } from "./format.js";

const ROWS_MAX = 200;

let newest = null;

/** Return a table of the rows that match the filter. A row is [name, place, packets, bytes]. */
function counted(noun, heads, rows) {
  const words = byId("rule-filter").value.toLowerCase().split(/\s+/);
  const matches = ([name, place]) => words.every((word) => `${name} ${place}`.toLowerCase().includes(word));
  const found = rows.filter(matches);
  const columns = [[heads[0], "name"], [heads[1], "word"], ["Packets", "number"], ["Bytes", "number"]];
  const cells = ([name, place, packets, bytes]) => [name, place, count(packets), scaled(bytes, "B")];
  const caption = `${found.length < rows.length ? `${count(found.length)} of ` : ""}${plural(rows.length, noun)} on ${newest.node}`;
  return [
    found.length > 0 ? table(caption, columns, found.slice(0, ROWS_MAX).map(cells)) : muted(`${caption}.`),
    found.length > ROWS_MAX && muted(`Only the first ${ROWS_MAX} are shown. Use the filter to find the others.`),
  ];
}

export function showRules(answer = newest) {
  newest = answer;
  if (!answer) return;
  if (answer.age_s == null) {
    show(byId("rule-list"), muted(`${answer.node} has not read any counters yet. A witness has none.`));
    return;
  }
  const rules = answer.rules.map((row) => [row.rule, row.section, row.packets, row.bytes]);
  const counters = answer.counters.map((row) => [row.counter, row.table, row.packets, row.bytes]);
  show(
    byId("rule-list"),
    counted("named rule", ["Rule", "Section"], rules),
    counted("counter", ["Counter", "Table"], counters),
    answer.left_out > 0 && muted(`The node left out ${count(answer.left_out)} more.`),
  );
}
