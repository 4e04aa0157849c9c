// Show the verdict in the banner and the tab's title, or say that the state is unknown.

import { byId, html, show } from "./dom.js";
import { ago, clock, plural, some } from "./format.js";
import { memberState, RESTING } from "./picture.js";

const GROUPS_NAMED_MAX = 3;
const TONES = { alarm: "failure", attention: "warning", unknown: "unknown", none: "good" };

/** Say which node is ACTIVE for each group, unless the group has a problem or the node is unfit. */
function holders({ topology, problems, nodes }) {
  if (topology.groups.length > GROUPS_NAMED_MAX) return [];
  const doubted = problems.flatMap((cause) => [cause, ...cause.consequences]).flatMap((row) => row.scopes);
  const unfit = (node) => nodes.some((row) => row.node === node && row.fit === "NO");
  return topology.groups
    .filter(({ group, holder }) => holder && !doubted.includes(group) && !unfit(holder))
    .map(({ group, holder }) => (topology.groups.length > 1 ? `${holder} is ACTIVE for ${group}. ` : `${holder} is ACTIVE and carries the traffic. `));
}

function resting({ topology }, status) {
  const states = topology.nodes.map(({ node }) => [node, RESTING[memberState(node, status)]]);
  return states.filter(([, words]) => words).map(([node, words]) => `${node} is ${words}. `);
}

function showBanner(tone, headline, ...lines) {
  byId("banner").dataset.tone = tone;
  show(byId("verdict"), html("h1", {}, headline), lines.map((line) => html("p", {}, line)));
}

export function showVerdict(overview, status) {
  const { cluster, headline, urgency, hosts, summary, problems, warnings } = overview;
  const counts = [[problems.length, "problem"], [warnings.length, "warning"]].filter(([number]) => number > 0);
  const link = counts.length > 0 && html("a", { href: "#conditions" }, `See ${counts.map((pair) => plural(...pair)).join(" and ")}.`);
  showBanner(TONES[urgency], headline, [hosts === "online" && `${summary}. `, holders(overview), resting(overview, status), link]);
  show(byId("updated"), `Updated ${clock(Date.now())}`);
  document.title = `${headline} · ${cluster} · hafw`;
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
