// Run the requests that cost the node a worker process, and keep outdated answers off the screen.

import { get } from "./api.js";
import { byId, html, muted, show } from "./dom.js";
import { clock } from "./format.js";

const TIMEOUT_S = 120;
const queries = [];
const facts = new Map();

/** Record a fact on which answers depend. If it has changed, every answer is outdated. */
export function noteFact(name, value) {
  const before = facts.get(name);
  facts.set(name, JSON.stringify(value));
  if (before === undefined || before === facts.get(name)) return;
  for (const query of queries) query.outdate();
}

/**
 * A panel's request. It fills PANEL-summary and PANEL-list with the two results of `render`.
 * An outdated answer or error is asked for again if the query `repeats`, and otherwise removed.
 */
export class Query {
  #summary;
  #list;
  #path;
  #render;
  #repeats;
  #question = null; // The parameters of the answer that is shown or awaited.
  #isOpen = false;
  #isOvertaken = false; // The open request no longer answers the question.

  constructor(panel, path, render, { repeats }) {
    this.#summary = byId(`${panel}-summary`);
    this.#list = byId(`${panel}-list`);
    this.#path = path;
    this.#render = render;
    this.#repeats = repeats;
    queries.push(this);
  }

  get isAsked() {
    return this.#question !== null;
  }

  async ask(parameters) {
    const question = String(new URLSearchParams(parameters));
    this.#isOvertaken ||= question !== this.#question;
    this.#question = question;
    show(this.#summary, muted("Asking the node…"));
    this.#list.setAttribute("aria-busy", "true");
    await this.refresh();
    this.#list.scrollTop = 0;
  }

  /** Renew the answer in place. A panel has only one open request, because the node allows few. */
  async refresh() {
    if (this.#isOpen || !this.isAsked) return;
    this.#isOpen = true;
    let request;
    do {
      this.#isOvertaken = false;
      request = get(`${this.#path}?${this.#question}`, TIMEOUT_S);
      await Promise.allSettled([request]);
    } while (this.#isOvertaken);
    this.#isOpen = false;
    const [text, content] = await request.then(this.#render, (error) => [html("p", { class: "error" }, error.message)]);
    this.#show([text, html("p", { class: "muted as-of" }, `As of ${clock(Date.now())}.`)], content);
  }

  outdate() {
    if (this.#isOpen) {
      this.#isOvertaken = true;
    } else if (this.#repeats) {
      this.refresh();
    } else if (this.isAsked) {
      this.#question = null;
      this.#show(muted(`The cluster's state changed at ${clock(Date.now())}, so the answer was removed. Ask again.`));
    }
  }

  #show(text, content) {
    show(this.#summary, text);
    show(this.#list, content);
    this.#list.removeAttribute("aria-busy");
  }
}

export function onSubmit(form, action) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    action();
  });
}
