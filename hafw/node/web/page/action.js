// Make a change in a dialog: ask for its details, say what a dry run has found, and wait for consent.

import { post } from "./api.js";
import { byId, html, muted, show } from "./dom.js";
import { onSubmit } from "./query.js";

export const REASON_FIELD = { name: "why", label: "Reason (optional)", maxlength: 70 };
const NAME_RULE = "Up to 32 letters, digits and hyphens, beginning with a letter.";
export const NAME_FIELD = { name: "name", label: "Name", required: "", pattern: "\\s*[A-Za-z][A-Za-z0-9\\-]{0,31}\\s*", title: NAME_RULE, hint: NAME_RULE };

let action = null;
let checked = null; // The request whose dry run is shown.
let isBusy = false;

const inputs = () => [...byId("action-fields").querySelectorAll("input")];
const cautions = (warnings) => warnings.map((text) => html("p", { class: "caution" }, `Warning: ${text}`));

/** Show a step. `go` is the label of the button that continues, if there is one. */
function showStep(text, go, close = "Cancel") {
  show(byId("action-text"), text);
  show(byId("action-go"), go);
  show(byId("action-close"), close);
  byId("action-go").hidden = !go;
  byId("action-close").disabled = isBusy;
}

/** Show a step, and focus its text. A second press of Enter therefore confirms nothing. */
function announce(...step) {
  showStep(...step);
  byId("action-text").focus();
}

function askForDetails() {
  checked = null;
  showStep(null, "Continue");
}

async function check() {
  const values = Object.fromEntries(inputs().map((input) => [input.name, input.value.trim()]));
  const request = action.request(values);
  checked = request;
  announce(muted("Checking what this would do…"), null);
  const [outcome] = await Promise.allSettled([post(request.path, { ...request.body, dry_run: true })]);
  if (checked !== request) return; // A field was edited, or the dialog was closed.
  if (outcome.status === "rejected") {
    checked = null;
    announce(html("p", { class: "error" }, outcome.reason.message), "Check again");
    return;
  }
  const { changed, effects, warnings } = outcome.value;
  const list = html("ul", {}, effects.map((text) => html("li", {}, text)));
  if (changed) announce([html("b", {}, "This is what will happen:"), list, cautions(warnings)], action.verb);
  else announce([html("p", {}, "There is nothing to change."), cautions(warnings)], null, "Close");
}

async function carryOut() {
  isBusy = true;
  byId("action-fields").replaceChildren();
  announce(muted("Making the change…"), null);
  const [outcome] = await Promise.allSettled([post(checked.path, checked.body)]);
  isBusy = false;
  if (outcome.status === "rejected") {
    const doubt = "It is not known whether the change was made. Look at the state before you repeat it.";
    announce([html("p", { class: "error" }, outcome.reason.message), !outcome.reason.isRefusal && html("p", {}, doubt)], null, "Close");
  } else {
    const done = html("p", { "data-tone": "good" }, html("b", { class: "tag" }, "Done"));
    announce([done, cautions(outcome.value.warnings), action.result?.(outcome.value)], null, "Close");
  }
  action.after?.();
}

function field({ name, label, hint, value = "", ...attributes }) {
  const input = html("input", { name, ...attributes });
  input.value = value;
  return html("label", {}, label, input, hint && html("small", {}, hint));
}

/**
 * Open the dialog for an action, which has these keys:
 * `title`; `verb`, the label of the button that confirms; `fields`, if it needs details;
 * `request(values)`, which returns the `path` and the `body`;
 * `result(answer)`, which may return more to show; and `after()`, which runs whatever the outcome.
 */
export function offer(wanted) {
  action = wanted;
  show(byId("action-title"), action.title);
  byId("action-fields").replaceChildren(...(action.fields ?? []).map(field));
  askForDetails();
  byId("action").showModal();
  if (!action.fields) check();
}

/** Forget all that the dialog has shown, which can be a private key. A running change keeps it open. */
function onClose() {
  if (isBusy) {
    byId("action").showModal();
  } else if (!byId("action").open) {
    checked = null;
    byId("action-text").replaceChildren();
  }
}

export function startActions() {
  onSubmit(byId("action-form"), () => {
    if (byId("action-go").hidden) return;
    if (checked) carryOut();
    else check();
  });
  byId("action-fields").addEventListener("input", askForDetails);
  byId("action-close").addEventListener("click", () => byId("action").close());
  byId("action").addEventListener("close", onClose);
}
