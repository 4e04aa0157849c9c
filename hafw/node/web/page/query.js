// Run the requests that cost the node a worker process. They are never repeated by themselves.

import { get } from "./api.js";
import { byId, html, muted, show } from "./dom.js";

const TIMEOUT_S = 120;
const newest = new Map();

/**
 * Fill the elements PANEL-summary and PANEL-list with the two results of `render`, or show the error.
 * An answer that a later request of the same panel has overtaken is dropped.
 */
export async function query(panel, path, parameters, render) {
  const summary = byId(`${panel}-summary`);
  const list = byId(`${panel}-list`);
  const request = get(`${path}?${new URLSearchParams(parameters)}`, TIMEOUT_S);
  newest.set(panel, request);
  show(summary, muted("Asking the node…"));
  list.setAttribute("aria-busy", "true");
  await Promise.allSettled([request]);
  if (newest.get(panel) !== request) return;
  const [text, content] = await request.then(render, (error) => [html("p", { class: "error" }, error.message)]);
  show(summary, text);
  show(list, content);
  list.removeAttribute("aria-busy");
  list.scrollTop = 0;
}

export function onSubmit(form, action) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    action();
  });
}
