// Search the flows on request. A search reads the conntrack table, so it is never repeated.

import { get } from "./api.js";
import { byId, html, muted, show, table } from "./dom.js";
import { clock, endpoint, plural } from "./format.js";

const LIMIT = 100;
const TIMEOUT_S = 30;
const COLUMNS = [
  ["Protocol", "word"],
  ["Source", "address"],
  ["Destination", "address"],
  ["State", "word"],
  ["Group", "word"],
  ["Owner", "word"],
];

let searches = 0;

/** Return one end of a flow, and below it what NAT makes of that end. */
function end(flow, host, port) {
  const original = endpoint(flow[host], flow[port]);
  const translated = endpoint(flow[`nat_${host}`], flow[`nat_${port}`]);
  return [original, translated !== original && html("small", {}, `NAT ${translated}`)];
}

function cells(flow) {
  return [flow.protocol, end(flow, "src", "sport"), end(flow, "dst", "dport"), flow.state, flow.group ?? "–", flow.owner];
}

export async function searchFlows() {
  const search = ++searches;
  show(byId("flow-summary"), muted("Searching…"));
  show(byId("flow-list"));
  try {
    const query = new URLSearchParams({ q: byId("flow-words").value.trim(), limit: LIMIT });
    const { node, flows, truncated } = await get(`flows?${query}`, TIMEOUT_S);
    if (search !== searches) return;
    const more = truncated ? " There are more; add a word to narrow the search." : "";
    show(byId("flow-summary"), muted(`Found ${plural(flows.length, "flow")} on ${node} at ${clock(Date.now())}.${more}`));
    show(byId("flow-list"), flows.length > 0 && table("", COLUMNS, flows.map(cells)));
  } catch (error) {
    if (search === searches) show(byId("flow-summary"), html("p", { class: "error" }, error.message));
  }
}
