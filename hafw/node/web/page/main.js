// Sign in, then poll the API and pass each answer to the module that shows it.

import { get } from "./api.js";
import { showConditions } from "./conditions.js";
import { byId, show } from "./dom.js";
import { searchFlows } from "./flows.js";
import { showPicture } from "./picture.js";
import { startPolicy } from "./policy.js";
import { onSubmit } from "./query.js";
import { showRefusals } from "./refusals.js";
import { compareRevisions, showRevisions } from "./revisions.js";
import { showRules } from "./rules.js";
import { signIn, signOut } from "./session.js";
import { showTimeline } from "./timeline.js";
import { tracePacket, updatePortFields } from "./trace.js";
import { showGateways, showSegments } from "./traffic.js";
import { showUnknown, showVerdict } from "./verdict.js";

const POLL_MS = 2000;
const RULES_POLL_MS = 5000;
const CURRENT_MS = 10000;

let last = null; // The last overview that was shown, and its time.

async function repeat(intervalMs, step) {
  for (;;) {
    await step();
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  }
}

/** Withdraw a verdict that has aged without a failed request, as after the computer has slept. */
function withdrawOldVerdict() {
  if (last?.current && !document.hidden && Date.now() - last.timeMs > CURRENT_MS) {
    showUnknown("The browser has paused this page.", last);
  }
}

async function refreshState() {
  withdrawOldVerdict();
  try {
    const [overview, status] = await Promise.all([get("overview"), get("status")]);
    showConditions(overview, status);
    showPicture(overview, status);
    showGateways(overview, status);
    showVerdict(overview);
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
document.addEventListener("visibilitychange", withdrawOldVerdict);

repeat(POLL_MS, refreshState);
pollPanel("timeline", "history", POLL_MS, showTimeline);
pollPanel("segments", "traffic", POLL_MS, showSegments);
pollPanel("rule-list", "rules", RULES_POLL_MS, showRules);
