// Sign in, then poll the API and pass each answer to the module that shows it.

import { get } from "./api.js";
import { showConditions, watchBanner } from "./conditions.js";
import { byId, show } from "./dom.js";
import { searchFlows } from "./flows.js";
import { showPicture } from "./picture.js";
import { startPolicy } from "./policy.js";
import { noteFact, onSubmit } from "./query.js";
import { showRefusals } from "./refusals.js";
import { compareRevisions, followPickers, showRevisions } from "./revisions.js";
import { showRules } from "./rules.js";
import { signIn, signOut } from "./session.js";
import { showTimeline } from "./timeline.js";
import { offerSegments, tracePacket, updatePortFields } from "./trace.js";
import { showGateways, showSegments } from "./traffic.js";
import { showUnknown, showVerdict } from "./verdict.js";

const POLL_MS = 2000;
const RULES_POLL_MS = 5000;
const CURRENT_MS = 10000;

let last = null; // The last overview that was shown, and its time.
let returns = 0; // How often the node has answered again after its state was unknown.

async function repeat(intervalMs, step) {
  for (;;) {
    await step();
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  }
}

/** Withdraw a verdict that has aged without a failed request, as after the computer has slept. */
function withdrawOldVerdict() {
  if (last?.current && !document.hidden && Date.now() - last.timeMs > CURRENT_MS) {
    last.current = false;
    showUnknown("The browser has paused this page.", last);
  }
}

/** Record what the answers to queries depend on. */
function noteFacts({ node, topology }, status) {
  if (last && !last.current) returns++;
  noteFact("returns", returns);
  noteFact("holders", topology.groups.map((row) => row.holder));
  noteFact("policy", status.reports.find((row) => row.of === node)?.policy ?? null);
}

/** In each panel about this node's own packets, name the gateways that forward the others. */
function pointToHolders({ node, topology }) {
  const others = new Set(topology.groups.map((row) => row.holder).filter((holder) => holder && holder !== node));
  const text = `This shows only the packets of ${node}. For the traffic of an ACTIVE gateway, open its page: ${[...others].join(", ")}.`;
  for (const element of document.querySelectorAll(".elsewhere")) show(element, others.size > 0 && text);
}

async function refreshState() {
  withdrawOldVerdict();
  try {
    const [overview, status] = await Promise.all([get("overview"), get("status")]);
    showConditions(overview, status);
    showPicture(overview, status);
    showGateways(overview, status);
    showVerdict(overview);
    pointToHolders(overview);
    offerSegments(overview);
    noteFacts(overview, status);
    if (!last) startPolicyPanels(overview);
    last = { overview, timeMs: Date.now(), current: true };
  } catch (error) {
    if (last) last.current = false;
    showUnknown(error.message, last);
  }
}

/** Keep one panel current while the tab is visible. Its failure leaves the others working. */
function pollPanel(id, path, intervalMs, showAnswer) {
  repeat(intervalMs, async () => {
    if (document.hidden) return;
    let failure = "";
    try {
      showAnswer(await get(path));
    } catch (error) {
      failure = `This part is not up to date. ${error.message}`;
    }
    show(byId(`${id}-error`), failure);
    byId(`${id}-error`).hidden = !failure;
  });
}

/** Start the panels about the policy, or hide them on a witness, which has none. */
function startPolicyPanels({ node, topology }) {
  if (topology.nodes.some((row) => row.node === node && row.role === "witness")) {
    for (const element of document.querySelectorAll(".gateway-only")) element.hidden = true;
    return;
  }
  startPolicy();
  pollPanel("refusal-list", "refused", POLL_MS, showRefusals);
  pollPanel("revision-list", "revisions", RULES_POLL_MS, showRevisions);
}

await signIn();
for (const id of ["menu", "sign-out", "dashboard"]) byId(id).hidden = false;
byId("sign-out").addEventListener("click", () => signOut({ refused: false }));
byId("rule-filter").addEventListener("input", () => showRules());
byId("trace-protocol").addEventListener("change", updatePortFields);
onSubmit(byId("flow-search"), searchFlows);
onSubmit(byId("trace-form"), tracePacket);
onSubmit(byId("diff-form"), compareRevisions);
byId("diff-form").addEventListener("change", followPickers);
watchBanner();
document.addEventListener("visibilitychange", withdrawOldVerdict);

repeat(POLL_MS, refreshState);
pollPanel("timeline", "history", POLL_MS, showTimeline);
pollPanel("segments", "traffic", POLL_MS, showSegments);
pollPanel("rule-list", "rules", RULES_POLL_MS, showRules);
