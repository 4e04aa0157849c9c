// Search the flows on request. A search reads the conntrack table, so it is never repeated.

import { byId, html, muted, table } from "./dom.js";
import { clock, endpoint, plural } from "./format.js";
import { query } from "./query.js";

const LIMIT = 100;
const COLUMNS = [
  ["Protocol", "word"],
  ["Source", "address"],
  ["Destination", "address"],
  ["State", "word"],
  ["Group", "word"],
  ["Owner", "word"],
];

/** Return one end of a flow, and below it what NAT makes of that end. */
function end(flow, host, port) {
  const original = endpoint(flow[host], flow[port]);
  const translated = endpoint(flow[`nat_${host}`], flow[`nat_${port}`]);
  return [original, translated !== original && html("small", {}, `NAT ${translated}`)];
}

function cells(flow) {
  return [flow.protocol, end(flow, "src", "sport"), end(flow, "dst", "dport"), flow.state, flow.group ?? "–", flow.owner];
}

function render({ node, flows, truncated, warnings }) {
  const more = truncated ? " There are more; add a word to narrow the search." : "";
  const found = `Found ${plural(flows.length, "flow")} on ${node} at ${clock(Date.now())}.${more}`;
  return [[muted(found), warnings.map((text) => muted(`Warning: ${text}.`))], flows.length > 0 && table("", COLUMNS, flows.map(cells))];
}

export function searchFlows() {
  query("flow", "flows", { q: byId("flow-words").value.trim(), limit: LIMIT }, render);
}
