// Search the flows on request. A search reads the conntrack table, so it is never repeated.

import { byId, html, muted, records } from "./dom.js";
import { endpoint, plural, scaled } from "./format.js";
import { Query } from "./query.js";

const LIMIT = 100;
const COLUMNS = [
  ["Protocol", "word"],
  ["Source", "address"],
  ["Destination", "address"],
  ["State", "word"],
  ["Gateway", "word"],
  ["Now", "number"],
  ["In all", "number"],
];

/** Return one end of a flow, and below it what NAT makes of that end. */
function end(flow, host, port) {
  const original = endpoint(flow[host], flow[port]);
  const translated = endpoint(flow[`nat_${host}`], flow[`nat_${port}`]);
  const name = flow[`${host}_name`];
  return [name && html("b", {}, `${name} `), original, translated !== original && html("small", {}, `NAT ${translated}`)];
}

function cells(flow) {
  const figures = [scaled(flow.bits_per_s, "bit/s"), scaled(flow.bytes, "B")];
  return [flow.protocol, end(flow, "src", "sport"), end(flow, "dst", "dport"), flow.state, flow.owner, ...figures];
}

/** Return a summary and a table of connections, the busiest first. */
export function renderFlows({ flows, truncated, warnings }) {
  const counted = flows.filter((flow) => flow.bits_per_s != null);
  const rate = scaled(counted.reduce((sum, flow) => sum + flow.bits_per_s, 0), "bit/s");
  const found = `${truncated ? "These are the busiest" : "Found"} ${plural(flows.length, "connection")}`;
  const summary = muted(found, counted.length > 0 && `, with ${rate} together`, ".");
  const busiest = flows.toSorted((one, other) => other.bits_per_s - one.bits_per_s || other.bytes - one.bytes);
  return [[summary, warnings.map((text) => muted(`Warning: ${text}.`))], records(COLUMNS, busiest.map(cells))];
}

const query = new Query("flow", "flows", renderFlows, { repeats: false });

export function searchFlows() {
  query.ask({ q: byId("flow-words").value.trim(), limit: LIMIT, rates: true });
}
