// Show the verdict in the banner and the tab's title, or say that the state is unknown.

import { byId, html, show } from "./dom.js";
import { ago, clock, some } from "./format.js";

const GROUPS_NAMED_MAX = 3;

/** Say which node is ACTIVE for each group, unless the group has a problem or the node is unfit. */
function holders({ topology, problems, nodes }) {
  if (topology.groups.length > GROUPS_NAMED_MAX) return [];
  const doubted = problems.flatMap((cause) => [cause, ...cause.consequences]).flatMap((row) => row.scopes);
  const unfit = (node) => nodes.some((row) => row.node === node && row.fit === "NO");
  return topology.groups
    .filter(({ group, holder }) => holder && !doubted.includes(group) && !unfit(holder))
    .map(({ group, holder }) => `${holder} is ACTIVE for ${group}. `);
}

function showBanner(tone, headline, ...lines) {
  byId("banner").dataset.tone = tone;
  show(byId("verdict"), html("h1", {}, headline), lines.map((line) => html("p", {}, line)));
}

/** Choose the banner's tone. It is good only if the hosts have been seen to be online, and nothing is at risk. */
function toneOf({ healthy, hosts, at_risk, problems, warnings }) {
  if (hosts === "outage") return "failure";
  if (healthy && at_risk) return "warning";
  if (healthy) return hosts === "online" ? "good" : "unknown";
  return warnings.length > 0 && problems.length === 0 ? "warning" : "failure";
}

export function showVerdict(overview) {
  const { cluster, node, verdict } = overview;
  showBanner(toneOf(overview), verdict, holders(overview));
  show(byId("place"), `cluster ${cluster}, seen from ${node}`);
  show(byId("updated"), `Updated ${clock(Date.now())}`);
  document.title = `${verdict} · ${cluster} · hafw`;
  byId("outdated").hidden = true;
  byId("state").hidden = false;
  byId("state").classList.remove("outdated");
}

/** Replace the verdict. `last` is the last overview that was shown and its time, or null. */
export function showUnknown(reason, last) {
  const node = last?.overview.node ?? "the node";
  const others = last?.overview.topology.nodes.map((row) => row.node).filter((at) => at !== node);
  const where = others?.length ? `another node (${some(others)})` : "another node";
  showBanner("unknown", `State unknown: no data from ${node}`, `${reason} This page keeps trying.`, [
    `The cluster may still be forwarding. Open this page on ${where}, or run `,
    html("code", {}, "hafwctl status"),
    " there.",
  ]);
  document.title = `STATE UNKNOWN · ${last ? `${last.overview.cluster} · ` : ""}hafw`;
  if (!last) return;
  show(byId("updated"), `Last answer ${ago(last.timeMs)}`);
  show(byId("outdated"), `Outdated: everything below is from ${clock(last.timeMs)}.`);
  byId("outdated").hidden = false;
  byId("state").classList.add("outdated");
}
