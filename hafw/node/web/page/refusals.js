// Show the latest packets that this node has refused, each with its rule.

import { byId, html, muted, records, show } from "./dom.js";
import { clock, dateAndClock, endpoint } from "./format.js";
import { actionTag } from "./policy.js";

const COLUMNS = [["Time", "title"], ["Action", "word"], ["Packet", "text"], ["Refused by", "text"]];

function cells(packet) {
  const detail = packet.icmp_type == null ? packet.tcp_flags?.join(",") : `${packet.icmp_type}/${packet.icmp_code}`;
  const ends = `${endpoint(packet.src ?? "?", packet.sport)} → ${endpoint(packet.dst ?? "?", packet.dport)}`;
  const facts = [packet.protocol, detail, packet.in_device && `in ${packet.in_device}`, packet.out_device && `out ${packet.out_device}`];
  return [
    clock(packet.time),
    actionTag(packet.action),
    [html("code", {}, ends), html("small", {}, facts.filter(Boolean).join(" · "))],
    [packet.rule ?? "unknown", packet.comment && html("small", {}, packet.comment)],
  ];
}

export function showRefusals({ node, since, sampled, packets }) {
  if (byId("refusal-hold").checked) return;
  const what = packets.length > 0 ? `The latest packets that ${node} has refused` : `${node} has refused no packet`;
  show(byId("refusal-summary"), muted(`${what} since ${dateAndClock(since)}.`, sampled && " Some came too fast to be recorded."));
  show(byId("refusal-list"), records(COLUMNS, packets.map(cells)));
}
