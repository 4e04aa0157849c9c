// Show what this node has refused, with one row for packets that are alike, and their rule.

import { byId, html, muted, records, show } from "./dom.js";
import { clock, count, dateAndClock, endpoint } from "./format.js";
import { actionTag } from "./policy.js";
import { segmentOf } from "./segments.js";

const COLUMNS = [["Last seen", "title"], ["Action", "word"], ["Packet", "text"], ["Refused by", "text"], ["Packets", "number"]];

let shown = null;

/** Return the parts of a group's row as text, which is also what the filter searches. */
function describe(group) {
  const icmp = group.icmp_type != null && `${group.icmp_type}/${group.icmp_code}`;
  const ways = [group.in_device && `from ${segmentOf(group.in_device)}`, group.out_device && `to ${segmentOf(group.out_device)}`];
  return {
    action: group.action,
    ends: `${group.src ?? "?"} → ${endpoint(group.dst ?? "?", group.dport)}`,
    facts: [group.protocol, icmp, group.tcp_flags?.join(","), ...ways].filter(Boolean).join(" · "),
    rule: group.rule ?? "unknown",
    comment: group.comment ?? "",
  };
}

function cells(group) {
  const { action, ends, facts, rule, comment } = describe(group);
  return [
    clock(group.time),
    actionTag(action),
    [html("code", {}, ends), html("small", {}, facts)],
    [rule, comment && html("small", {}, comment)],
    count(group.count),
  ];
}

/** Show a new answer unless the list is paused. Without one, apply the filter again. */
export function showRefusals(answer) {
  const isPaused = byId("refusal-hold").checked;
  if (answer && !(isPaused && shown)) shown = { ...answer, timeMs: Date.now() };
  if (!shown) return;
  const { node, since, sampled, groups, timeMs } = shown;
  const words = byId("refusal-filter").value.toLowerCase().split(/\s+/);
  const found = groups.filter((group) => {
    const text = Object.values(describe(group)).join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
  const what = groups.length > 0 ? `What ${node} has refused` : `${node} has refused no packet`;
  const summary = muted(
    isPaused && html("b", {}, `Paused at ${clock(timeMs)}. `),
    `${what} since ${dateAndClock(since)}.`,
    sampled && " Some packets came too fast to be counted.",
    found.length < groups.length && ` The filter shows ${count(found.length)} of ${count(groups.length)} rows.`,
  );
  show(byId("refusal-summary"), summary);
  show(byId("refusal-list"), records(COLUMNS, found.map(cells)));
}
