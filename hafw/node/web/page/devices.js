// Find a device, and offer to name, reserve, block, unblock or forget it.
// What a device calls itself is untrusted. It is shown in quotes, and never sent back.

import { NAME_FIELD, REASON_FIELD } from "./action.js";
import { showDetails } from "./details.js";
import { button, byId, html, muted, onPress, records } from "./dom.js";
import { count, dateAndClock, plural, scaled } from "./format.js";
import { onSubmit, Query } from "./query.js";
import { isInView, onOpen } from "./views.js";

const REFRESH_MS = 10000;
const COLUMNS = [["Device", "title"], ["State", "word"], ["Address", "address"], ["Down", "number"], ["Up", "number"]];
const CHOICES = { all: {}, busiest: { order: "traffic" }, blocked: { blocked: true } };

let devices = [];

const keyOf = (device) => device.name || device.macs[0];
const claim = (device) => device.dhcp_name && `“${device.dhcp_name}”`;
const tag = (tone, text) => html("span", { class: "tag", "data-tone": tone }, text);

function cells(device, index) {
  const [address] = [...device.addresses, ...device.reserved];
  return [
    [button(index, keyOf(device)), device.dhcp_name && html("small", {}, `calls itself ${claim(device)}`)],
    device.blocked ? tag("failure", "blocked") : null,
    address && [address, device.reserved.includes(address) && html("small", {}, "reserved")],
    scaled(device.rx_bps, "bit/s"),
    scaled(device.tx_bps, "bit/s"),
  ];
}

function render({ total, matching, hosts, warnings }) {
  devices = hosts;
  const found = matching < total ? `${count(matching)} of ${plural(total, "device")}.` : `${plural(total, "device")}.`;
  const more = hosts.length < matching && ` Only the first ${hosts.length} are shown; type more to find the others.`;
  return [[muted(found, more), warnings.map((text) => muted(`Warning: ${text}.`))], records(COLUMNS, hosts.map(cells))];
}

const query = new Query("device", "hosts", render, { repeats: true });

function findDevices() {
  query.ask({ q: byId("device-words").value.trim(), ...CHOICES[byId("device-choice").value] });
}

/** Return the actions that make sense for a device. The node decides whether they are allowed. */
function actionsFor(device) {
  const host = keyOf(device);
  const action = (verb, title, path, fields, details = (values) => values) => ({
    verb,
    title,
    fields,
    request: (values) => ({ path: `hosts/${path}`, body: { host, ...details(values) } }),
    after: () => query.refresh(),
  });
  const address = { name: "address", label: "Address", required: "", value: device.reserved[0] ?? device.addresses.find((at) => at.includes(".")) };
  const hours = { name: "hours", label: "For how many hours (optional)", hint: "Without a time, the block stays until it is ended.", type: "number", min: 0.25, max: 8760, step: "any" };
  const timed = ({ hours: given, why }) => ({ why, timeout_s: given ? Math.round(given * 3600) : null });
  const naming = device.name ? "Rename" : "Name";
  return [
    action(naming, `${naming} ${host}`, "name", [{ ...NAME_FIELD, value: device.name }], ({ name }) => ({ to: name.toLowerCase() })),
    device.name && action("Reserve", `Reserve an address for ${host}`, "reserve", [address]),
    device.reserved.length > 0 && action("Release", `Release the address of ${host}`, "reserve", null, () => ({ address: null })),
    device.blocked ? action("Unblock", `Unblock ${host}`, "unblock") : action("Block", `Block ${host}`, "block", [REASON_FIELD, hours], timed),
    device.name && action("Forget", `Forget ${host}`, "forget"),
  ];
}

function describeBlock({ by, at_s: atS, why, left_s: leftS }) {
  const end = leftS != null && `, until ${dateAndClock(Date.now() + leftS * 1000)}`;
  return [`since ${dateAndClock(atS * 1000)}`, by && ` by ${by}`, end, why && `: ${why}`];
}

function openDevice(index) {
  const device = devices[index];
  const leaseEnd = device.lease_ends_s;
  const facts = [
    ["Blocked", device.blocked && [tag("failure", "blocked"), " ", device.ban && describeBlock(device.ban)]],
    ["Calls itself", claim(device)],
    ["MAC", device.macs.join(", ")],
    ["Addresses", device.addresses.join(", ") || "none known"],
    ["Reserved", device.reserved.join(", ") || (device.name ? "no" : "no; that needs a name first")],
    ["Network", device.segment],
    ["DHCP lease", leaseEnd != null && (leaseEnd ? `until ${dateAndClock(leaseEnd * 1000)}` : "without an end")],
    ["Traffic", device.rx_bps != null && `${scaled(device.rx_bps, "bit/s")} down, ${scaled(device.tx_bps, "bit/s")} up`],
  ];
  showDetails(keyOf(device), keyOf(device), facts, actionsFor(device));
}

/** Renew the list, unless somebody is about to choose a row, or will return to one. */
function followDevices() {
  const isInUse = document.querySelector("dialog[open], #device-list button:is(:hover, :focus)");
  if (isInView("devices") && !isInUse) query.refresh();
}

export function startDevices() {
  onOpen("devices", findDevices);
  onSubmit(byId("device-search"), findDevices);
  byId("device-choice").addEventListener("change", findDevices);
  onPress(byId("device-list"), openDevice);
  setInterval(followDevices, REFRESH_MS);
}
