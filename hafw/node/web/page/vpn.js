// List the VPN users, add one with a profile that is shown once, and revoke one.

import { NAME_FIELD, offer, REASON_FIELD } from "./action.js";
import { showDetails } from "./details.js";
import { button, byId, html, muted, onPress, records, svg } from "./dom.js";
import { ago, plural } from "./format.js";
import { Query } from "./query.js";
import { onOpen } from "./views.js";

const COLUMNS = [["User", "title"], ["Last connected", "text"], ["Addresses", "address"]];

let users = [];
let profile = null; // The file that the open dialog offers.

function lastSeen({ public_key: publicKey, handshake_s: handshakeS }) {
  if (!publicKey) return "revoked";
  return handshakeS ? ago(handshakeS * 1000) : "no connection known";
}

function render(answer) {
  users = answer.users;
  byId("vpn-add").hidden = !answer.has_tunnel;
  const setUp = ["This site has no VPN yet. An administrator sets it up by adding the first user on a gateway: ", html("code", {}, "hafwctl vpn add NAME")];
  const rows = users.map((user, index) => [button(index, user.name), lastSeen(user), user.addresses.join(", ")]);
  return [muted(answer.has_tunnel ? `${plural(users.length, "user")}.` : setUp), records(COLUMNS, rows)];
}

const query = new Query("vpn", "vpn-users", render, { repeats: true });

function qrCode(rows) {
  const squares = rows.flatMap((row, y) => [...row.matchAll(/1+/g)].map((run) => `M${run.index} ${y}h${run[0].length}v1h-${run[0].length}z`));
  const frame = { viewBox: `0 0 ${rows.length} ${rows.length}`, role: "img", "aria-label": "QR code of the profile", "shape-rendering": "crispEdges" };
  return svg("svg", frame, svg("path", { d: squares.join("") }));
}

function showProfile(name, answer) {
  if (!answer.profile) return null;
  // WireGuard names the interface after the file, and allows 15 characters.
  profile = new File([answer.profile], `${name.slice(0, 15)}.conf`);
  return [
    html("p", { class: "caution" }, `This profile is shown only once. Whoever has it can connect as ${name}. Scan it with the WireGuard app, or save it.`),
    answer.qr.length > 0 && qrCode(answer.qr),
    html("p", {}, button("save", "Save the profile")),
    html("pre", {}, answer.profile.trimEnd().split("\n").map((line) => [line, html("br", {})])),
  ];
}

function saveProfile() {
  const link = html("a", { href: URL.createObjectURL(profile), download: profile.name });
  link.click();
  URL.revokeObjectURL(link.href);
}

function addUser() {
  let name;
  offer({
    title: "Add a VPN user",
    verb: "Add",
    fields: [{ ...NAME_FIELD, hint: `One for each device, such as anna-phone. ${NAME_FIELD.hint}` }],
    request: (values) => {
      name = values.name.toLowerCase();
      return { path: `vpn-users/${name}/add`, body: {} };
    },
    result: (answer) => showProfile(name, answer),
    after: () => query.refresh(),
  });
}

function openUser(index) {
  const user = users[index];
  const revoke = {
    title: `Revoke ${user.name}`,
    verb: "Revoke",
    fields: [REASON_FIELD],
    request: (body) => ({ path: `vpn-users/${user.name}/revoke`, body }),
    after: () => query.refresh(),
  };
  const facts = [["Connected", lastSeen(user)], ["Addresses", user.addresses.join(", ")], ["Public key", user.public_key]];
  showDetails(user.name, user.name, facts, [user.public_key && revoke]);
}

export function startVpn() {
  onOpen("vpn", () => query.ask({}));
  onPress(byId("vpn-list"), openUser);
  onPress(byId("action-text"), saveProfile);
  byId("vpn-add").addEventListener("click", addUser);
  byId("action").addEventListener("close", () => (profile = null));
}
