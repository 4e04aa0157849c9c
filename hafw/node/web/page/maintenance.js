// Offer to switch a group over, to drain a gateway, and to put it online again.

import { offer, REASON_FIELD } from "./action.js";
import { button, byId, onPress, show } from "./dom.js";
import { memberState, RESTING } from "./picture.js";

let actions = [];

function switchover(group, to, isOnlyGroup) {
  return {
    title: isOnlyGroup ? `Switch over to ${to}` : `Switch ${group} over to ${to}`,
    verb: "Switch over",
    request: () => ({ path: `groups/${group}/switchover`, body: { to } }),
  };
}

function drain(node) {
  return {
    title: `Drain ${node}`,
    verb: "Drain",
    fields: [REASON_FIELD],
    request: (body) => ({ path: `nodes/${node}/drain`, body }),
    result: () => `${node} is drained, and can be switched off.`,
  };
}

function online(node) {
  return { title: `Put ${node} online`, verb: "Put online", request: () => ({ path: `nodes/${node}/online`, body: {} }) };
}

export function showMaintenance({ topology }, status) {
  const gateways = topology.nodes.filter((row) => row.role === "gateway").map((row) => row.node);
  const resting = gateways.filter((node) => memberState(node, status) in RESTING);
  const working = gateways.filter((node) => !resting.includes(node));
  const switchovers = topology.groups.flatMap(({ group, holder, candidates }) =>
    working.filter((node) => node !== holder && candidates.includes(node)).map((node) => switchover(group, node, topology.groups.length === 1)),
  );
  actions = [...switchovers, ...working.map(drain), ...resting.map(online)];
  show(byId("maintenance"), actions.map((action, index) => button(index, `${action.title}…`)));
}

export function startMaintenance() {
  onPress(byId("maintenance"), (index) => offer(actions[index]));
}
