// Ask the node what its policy would do with a packet.

import { byId, html, muted, records } from "./dom.js";
import { endpoint } from "./format.js";
import { Query } from "./query.js";
import { segmentOf } from "./segments.js";

const TONES = { dropped: "failure", rejected: "failure", taken: "unknown" };
const COLUMNS = [["Matching rule", "title"], ["As written", "text"]];

function cells({ key, file, line, text }) {
  const place = line == null ? file : `${file}:${line}`;
  return [key ? [key, html("small", {}, place)] : place, html("code", {}, text)];
}

function render(trace) {
  const original = `${endpoint(trace.src, trace.sport)} → ${endpoint(trace.dst, trace.dport)}`;
  const translated = `${endpoint(trace.nat_src, trace.nat_sport)} → ${endpoint(trace.nat_dst, trace.nat_dport)}`;
  const facts = [
    [trace.protocol, original],
    ["after NAT", translated !== original && translated],
    ["from", segmentOf(trace.in_device)],
    ["to", segmentOf(trace.out_device)],
    ["group", trace.group],
    ["gateway", trace.owner],
  ].filter(([, value]) => value);
  const [tone, verdict, why] = trace.replies_blocked
    ? ["failure", "no connection", `The destination is blocked, so its replies are dropped. The first packet is ${trace.verdict}: ${trace.why}`]
    : [TONES[trace.verdict] ?? "good", trace.verdict, trace.why];
  const summary = [
    html("p", {}, html("b", { class: "tag", "data-tone": tone }, verdict), " ", why),
    html("p", {}, facts.map(([name, value]) => html("span", { class: "setting" }, html("i", {}, name), " ", value))),
    trace.notes.map((note) => muted(`Note: ${note}.`)),
  ];
  return [summary, records(COLUMNS, trace.steps.map(cells))];
}

const query = new Query("trace", "trace", render, { repeats: false, followsLists: true });

/** Enable the fields for ports only if the protocol has ports. */
export function updatePortFields() {
  const hasPorts = ["tcp", "udp", "sctp"].includes(byId("trace-protocol").value);
  for (const field of [byId("trace-sport"), byId("trace-dport")]) field.disabled = !hasPorts;
}

export function tracePacket() {
  const fields = [...new FormData(byId("trace-form"))].map(([name, value]) => [name, value.trim()]);
  query.ask(fields.filter(([, value]) => value));
}
