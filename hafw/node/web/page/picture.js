// Draw the cluster: a column for each node, which crosses a line for each segment and link.
// The picture is a table that page.css draws lines on, so it wraps, scrolls and can be read aloud.

import { byId, html, show, table } from "./dom.js";
import { some } from "./format.js";
import { portStates } from "./ports.js";

const NODES_BESIDE_TIMELINE_MAX = 4;
const SEGMENTS_ABOVE_MAX = 4; // More would push the nodes out of view, so they go below.
const PORTS = {
  up: ["good", "up"],
  down: ["failure", "down"],
  silent: ["failure", "no heartbeat"],
  fault: ["warning", "fault"],
  unknown: ["unknown", "unknown"],
};

export const RESTING = { draining: "set to drain", maintenance: "in maintenance" };

/** Return a node's state as a member of the cluster, such as "online". */
export function memberState(node, status) {
  return (status.peers.find((row) => row.peer === node) ?? status.nodes.find((row) => row.node === node))?.state;
}

function nodeCard({ node, role }, overview, status) {
  const cells = overview.nodes.find((row) => row.node === node) ?? { role: "unknown" };
  const unreachable = status.peers.some((row) => row.peer === node && !row.alive);
  const { groups } = overview.topology;
  const held = groups.filter((row) => row.holder === node).map((row) => row.group);
  const holdsSome = held.length > 0 && held.length < groups.length;
  const state = memberState(node, status);
  const facts = [
    { yes: ["good", "fit"], NO: ["failure", "not fit"] }[cells.fit],
    { yes: ["good", "synced"], NO: ["failure", "not synced"] }[cells.synced],
    state && state !== "online" && ["warning", state],
    unreachable && ["failure", "no heartbeat"],
  ].filter(Boolean);
  const broken = facts.some(([tone]) => tone === "failure");
  const classes = ["node", role === "witness" && "witness", held.length > 0 && "active", broken && "broken"];
  return html(
    "th",
    { scope: "col" },
    html(
      "div",
      { class: classes.filter(Boolean).join(" ") },
      html("b", {}, node),
      html("span", { class: "role" }, holdsSome ? "ACTIVE" : cells.role),
      holdsSome && html("span", {}, `for ${some(held)}`),
      facts.map(([tone, text]) => html("span", { class: "fact", "data-tone": tone }, text)),
    ),
  );
}

/** Return all networks of one kind, "segment" or "link", each with the nodes that it connects. */
function networksOf(kind, nodes) {
  const own = (node) => node[`${kind}s`];
  const names = [...new Set(nodes.flatMap(own))];
  return names.map((name) => ({ name, kind, members: nodes.filter((node) => own(node).includes(name)) }));
}

/** Return the rows on one side of the nodes, "above" or "below". The nearest network comes first. */
function networkRows(networks, side, overview, status) {
  return networks.map(({ name, kind, members }, index) => {
    const stateOf = portStates(name, kind === "segment", overview, status);
    const cell = (node) => {
      const passes = networks.slice(index + 1).some((further) => further.members.includes(node));
      if (!members.includes(node)) return html("td", { class: passes ? "passes" : "" });
      const state = stateOf(node.node);
      const [tone, text] = PORTS[state];
      const port = html("span", { class: "port", "data-tone": tone }, html("span", {}, text));
      return html("td", { class: passes ? "passes" : "ends", "data-state": state }, port);
    };
    const head = html("th", { scope: "row" }, html("b", {}, name), html("small", {}, kind));
    return html("tr", { class: `${kind} ${side}` }, head, overview.topology.nodes.map(cell));
  });
}

function groupTable(overview, status) {
  const columns = [["Group", "name"], ["ACTIVE node", "word"], ["Virtual addresses", "addresses"]];
  const rows = overview.topology.groups.map(({ group, holder }) => [
    group,
    holder ?? html("span", { class: "fact", "data-tone": "failure" }, "none known"),
    status.groups.find((row) => row.group === group)?.vips.map((vip) => [html("span", {}, vip), " "]),
  ]);
  return table("", columns, rows);
}

export function showPicture(overview, status) {
  const { nodes } = overview.topology;
  const cards = html("tr", { class: "nodes" }, html("td", {}), nodes.map((node) => nodeCard(node, overview, status)));
  const [segments, links] = [networksOf("segment", nodes), networksOf("link", nodes)];
  const [above, below] = segments.length > SEGMENTS_ABOVE_MAX ? [[], [...links, ...segments]] : [segments, links];
  const rows = [
    networkRows(above, "above", overview, status).reverse(),
    cards,
    networkRows(below, "below", overview, status),
  ];
  show(byId("picture"), html("table", {}, html("tbody", {}, rows)));
  show(byId("survival"), overview.survival);
  show(byId("groups"), groupTable(overview, status));
  byId("state").classList.toggle("many-nodes", nodes.length > NODES_BESIDE_TIMELINE_MAX);
}
