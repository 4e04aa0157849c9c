// Search the flows on request. A search reads the conntrack table, so it is never repeated.

import { byId, html, muted, records } from "./dom.js";
import { endpoint, plural } from "./format.js";
import { Query } from "./query.js";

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
  const found = `Found ${plural(flows.length, "flow")} on ${node}.${more}`;
  return [[muted(found), warnings.map((text) => muted(`Warning: ${text}.`))], records(COLUMNS, flows.map(cells))];
}

const query = new Query("flow", "flows", render, { repeats: false });

export function searchFlows() {
  query.ask({ q: byId("flow-words").value.trim(), limit: LIMIT });
}
