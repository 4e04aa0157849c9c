// Know the segments of the node that serves the page, so that people see their names.

import { byId, html, show } from "./dom.js";

let segmentsByInterface = new Map();

export function noteSegments({ node, topology }) {
  const own = topology.nodes.find((row) => row.node === node);
  segmentsByInterface = new Map(Object.entries(own?.interfaces ?? {}));
  show(byId("trace-segments"), (own?.segments ?? []).map((segment) => html("option", {}, segment)));
}

/** Return the segment of an interface, or the interface if it has none, as a tunnel. */
export const segmentOf = (name) => segmentsByInterface.get(name) ?? name;
