// Show one device or VPN user in a dialog: the facts, what can be done, and the traffic.

import { offer } from "./action.js";
import { button, byId, html, onPress, show } from "./dom.js";
import { renderFlows } from "./flows.js";
import { Query } from "./query.js";

const traffic = new Query("details", "hosts/traffic", renderFlows, { repeats: false });

let offered = [];

/** Open the dialog. `host` is a name or a MAC. `facts` are pairs, of which the empty are left out. */
export function showDetails(title, host, facts, actions) {
  offered = actions.filter(Boolean);
  show(byId("details-title"), title);
  show(byId("details-facts"), facts.filter(([, value]) => value).map(([name, value]) => [html("dt", {}, name), html("dd", {}, value)]));
  show(byId("details-actions"), offered.map((action, index) => button(index, `${action.verb}…`)));
  traffic.clear();
  traffic.ask({ host });
  byId("details").showModal();
}

export function startDetails() {
  byId("details-close").addEventListener("click", () => byId("details").close());
  onPress(byId("details-actions"), (index) => {
    byId("details").close();
    offer(offered[index]);
  });
}
