// Sign in, then poll the API and pass each answer to the module that shows it.

import { startActions } from "./action.js";
import { get } from "./api.js";
import { showConditions, watchBanner } from "./conditions.js";
import { startDetails } from "./details.js";
import { startDevices } from "./devices.js";
import { byId, show } from "./dom.js";
import { searchFlows } from "./flows.js";
import { showMaintenance, startMaintenance } from "./maintenance.js";
import { showPicture } from "./picture.js";
import { startPolicy } from "./policy.js";
import { forgetErrors, noteFact, onSubmit } from "./query.js";
import { showRefusals } from "./refusals.js";
import { compareRevisions, followPickers, showRevisions } from "./revisions.js";
import { showRules } from "./rules.js";
import { noteSegments } from "./segments.js";
import { signIn, signOut } from "./session.js";
import { showTimeline } from "./timeline.js";
import { tracePacket, updatePortFields } from "./trace.js";
import { showGateways, showSegments } from "./traffic.js";
import { showUnknown, showVerdict } from "./verdict.js";
import { isInView, onOpen, startViews } from "./views.js";
import { startVpn } from "./vpn.js";

const POLL_MS = 2000;
const RULES_POLL_MS = 5000;
const CURRENT_MS = 10000;

let last = null; // The last overview that was shown, and its time.

const sleep = (timeMs) => new Promise((resolve) => setTimeout(resolve, timeMs));

async function repeat(intervalMs, step) {
  for (;;) {
    await sleep(intervalMs);
    await step();
  }
}

/** Return what the token allows, as soon as the node answers. */
async function askForAccess() {
  for (;;) {
    try {
      return await get("token");
    } catch (error) {
      showUnknown(error.message, null);
      await sleep(POLL_MS);
    }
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
  if (last && !last.current) forgetErrors();
  noteFact("holders", topology.groups.map((row) => row.holder));
  noteFact("policy", status.reports.find((row) => row.of === node)?.policy ?? null);
}

/** In each panel about this node's own packets, name the gateways that forward the others. */
function pointToHolders({ node, topology }) {
  const others = new Set(topology.groups.map((row) => row.holder).filter((holder) => holder && holder !== node));
  const text = `This shows only the packets of ${node}. For the traffic of an ACTIVE gateway, open its page: ${[...others].join(", ")}.`;
  for (const element of document.querySelectorAll(".elsewhere")) show(element, others.size > 0 && text);
}

async function refreshState(scopes) {
  withdrawOldVerdict();
  try {
    const [overview, status] = await Promise.all([get("overview"), get("status")]);
    showConditions(overview, status);
    showPicture(overview, status);
    showGateways(overview, status);
    if (scopes.includes("write")) showMaintenance(overview, status);
    showVerdict(overview, status);
    pointToHolders(overview);
    noteSegments(overview);
    noteFacts(overview, status);
    last = { overview, timeMs: Date.now(), current: true };
  } catch (error) {
    if (last) last.current = false;
    showUnknown(error.message, last);
  }
}

/** Keep one panel current while one of `views` is seen. Its failure leaves the others working. */
function pollPanel(id, views, path, intervalMs, showAnswer) {
  async function poll() {
    if (!views.some(isInView)) return;
    let failure = "";
    try {
      showAnswer(await get(path));
    } catch (error) {
      failure = `This part is not up to date. ${error.message}`;
    }
    show(byId(`${id}-error`), failure);
    byId(`${id}-error`).hidden = !failure;
  }
  for (const view of views) onOpen(view, poll);
  repeat(intervalMs, poll);
}

/** Start the panels about the policy and its packets, which a witness lacks. */
function startGatewayPanels() {
  byId("rule-filter").addEventListener("input", () => showRules());
  byId("refusal-filter").addEventListener("input", () => showRefusals());
  byId("refusal-hold").addEventListener("change", () => showRefusals());
  byId("trace-protocol").addEventListener("change", updatePortFields);
  byId("diff-form").addEventListener("change", followPickers);
  onSubmit(byId("flow-search"), searchFlows);
  onSubmit(byId("trace-form"), tracePacket);
  onSubmit(byId("diff-form"), compareRevisions);
  startPolicy();
  // The overview asks too, because the node records refused packets only once somebody has asked.
  pollPanel("refusal-list", ["refusals", "overview"], "refused", POLL_MS, showRefusals);
  pollPanel("revision-list", ["revisions", "rules", "trace", "flows"], "revisions", RULES_POLL_MS, showRevisions);
  pollPanel("rule-list", ["rules"], "rules", RULES_POLL_MS, showRules);
  pollPanel("trace-lists", ["trace"], "lists", POLL_MS, ({ version }) => noteFact("lists", version));
}

async function startState(scopes, isGateway) {
  watchBanner();
  startMaintenance();
  document.addEventListener("visibilitychange", withdrawOldVerdict);
  pollPanel("timeline", ["overview"], "history", POLL_MS, showTimeline);
  pollPanel("segments", ["overview"], "traffic", POLL_MS, showSegments);
  if (isGateway) startGatewayPanels();
  await refreshState(scopes);
  repeat(POLL_MS, () => refreshState(scopes));
}

await signIn();
for (const id of ["sign-out", "dashboard"]) byId(id).hidden = false;
byId("sign-out").addEventListener("click", () => signOut({ refused: false }));
const { name, scopes, node, role } = await askForAccess();
show(byId("place"), `${node}, signed in as ${name}`);
startActions();
if (scopes.includes("hosts")) {
  startDetails();
  startDevices();
  startVpn();
}
byId("banner").hidden = !scopes.includes("read");
if (scopes.includes("read")) await startState(scopes, role === "gateway");
else document.title = `${node} · hafw`;
startViews(scopes, role === "gateway");
