// Show what each gateway sends, with a chart, and the traffic of this node's segments.

import { byId, html, muted, show, svg, table } from "./dom.js";
import { count, plural, scaled } from "./format.js";
import { Rates } from "./rates.js";

const CHART_S = 300;
const CHART_HEIGHT = 60;
const GAP_S = 10; // The chart is not drawn across a longer time without readings.

const gatewayRates = new Rates();
const segmentRates = new Rates();
const charts = new Map(); // The recent points of each gateway, as { timeS, bits }.

const bits = (bytes) => (bytes == null ? null : 8 * bytes);

/** Add the gateway's current rate to its chart, and return its figures if it still reports. */
function measure(node, overview, status, nowS) {
  const reporting = overview.nodes.some((row) => row.node === node && row.fit !== "-");
  const traffic = reporting ? status.reports.find((row) => row.of === node)?.traffic : null;
  const rates = traffic ? gatewayRates.update(node, traffic.at_s, { bytes: traffic.bytes, packets: traffic.packets }) : {};
  const points = (charts.get(node) ?? []).filter((point) => nowS - point.timeS < CHART_S);
  if (rates.bytes != null) points.push({ timeS: nowS, bits: bits(rates.bytes) });
  charts.set(node, points);
  return { node, traffic, rates, points };
}

function chart(points, top, spanS, nowS) {
  const runs = [];
  points.forEach((point, index) => {
    if (index === 0 || point.timeS - points[index - 1].timeS > GAP_S) runs.push([]);
    runs.at(-1).push([spanS - (nowS - point.timeS), CHART_HEIGHT * (1 - point.bits / top)]);
  });
  const area = (run) => [[run[0][0], CHART_HEIGHT], ...run, [run.at(-1)[0], CHART_HEIGHT]];
  // The chart's background is hatched, and only the times with readings cover it.
  const cover = (run) => ({ x: run[0][0], width: run.at(-1)[0] - run[0][0], height: CHART_HEIGHT });
  return svg(
    "svg",
    { viewBox: `0 0 ${spanS} ${CHART_HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    runs.map((run) => [svg("rect", cover(run)), svg("polygon", { points: area(run).join(" ") }), svg("polyline", { points: run.join(" ") })]),
  );
}

export function showGateways(overview, status) {
  const nowS = Date.now() / 1000;
  const names = overview.topology.nodes.filter((row) => row.role === "gateway").map((row) => row.node);
  const gateways = names.map((node) => measure(node, overview, status, nowS));
  // All charts share both scales, so that a failover shows as traffic that changes sides.
  const all = gateways.flatMap((gateway) => gateway.points);
  const top = Math.max(1000, ...all.map((point) => point.bits));
  const spanS = Math.max(30, ...all.map((point) => Math.ceil(nowS - point.timeS)));
  const tile = ({ node, traffic, rates, points }) =>
    html(
      "figure",
      {},
      html("figcaption", {}, html("b", {}, node), " sends ", html("strong", {}, scaled(bits(rates.bytes), "bit/s"))),
      chart(points, top, spanS, nowS),
      html("p", { class: "axis" }, html("span", {}, `${spanS} s ago`), html("span", {}, "hatched: no readings"), html("span", {}, `scale: ${scaled(top, "bit/s")}`)),
      muted(traffic ? `${scaled(rates.packets)} packets/s · ${count(traffic.entries)} conntrack entries` : "No current report."),
    );
  show(byId("gateways"), gateways.map(tile));
}

export function showSegments({ node, time_s: timeS, segments, conntrack }) {
  const columns = [["Segment", "name"], ["Received", "number"], ["Sent", "number"]];
  const cell = (bytes, packets) => [
    html("span", {}, scaled(bits(bytes), "bit/s")),
    html("small", {}, `${scaled(packets)} packets/s`),
  ];
  const rows = segments.map(({ segment, ...counters }) => {
    const rates = segmentRates.update(segment, timeS, counters);
    return [segment, cell(rates.received_bytes, rates.received_packets), cell(rates.sent_bytes, rates.sent_packets)];
  });
  const filled = conntrack?.max && conntrack.count != null;
  show(
    byId("segments"),
    rows.length > 0 && table(`${plural(rows.length, "segment")} of ${node}`, columns, rows),
    filled && muted(`The conntrack table of ${node} has ${count(conntrack.count)} of at most ${count(conntrack.max)} entries.`),
  );
}
