// Run the requests that cost the node a worker process, and keep outdated answers off the screen.

import { get } from "./api.js";
import { byId, html, muted, show } from "./dom.js";
import { clock } from "./format.js";

const TIMEOUT_S = 120;
const REPETITIONS_MAX = 1; // A busy list changes during every request.
const CHANGES = {
  holders: "Another gateway became ACTIVE",
  policy: "The rules changed",
  revisions: "The configuration changed",
  lists: "A block or another list entry changed",
};
const queries = [];
const facts = new Map();

/** Record a fact on which answers may depend. If it has changed, those answers are outdated. */
export function noteFact(name, value) {
  const before = facts.get(name);
  facts.set(name, JSON.stringify(value));
  if (before === undefined || before === facts.get(name)) return;
  for (const query of queries) query.outdate(name);
}

/** Withdraw the errors that the panels show, now that the node answers again. */
export function forgetErrors() {
  for (const query of queries) query.forgetError();
}

/**
 * A panel's request. It fills PANEL-summary and PANEL-list with the two results of `render`.
 * An outdated answer is asked for again if the query `repeats`, and otherwise removed.
 * Only a query that `followsLists` is outdated by a change of a live list.
 */
export class Query {
  #summary;
  #list;
  #path;
  #render;
  #repeats;
  #followsLists;
  #question = null; // The parameters of the answer that is shown or awaited.
  #isOpen = false;
  #hasFailed = false;
  #change = ""; // What has changed since the open request was sent.

  constructor(panel, path, render, { repeats, followsLists = false }) {
    this.#summary = byId(`${panel}-summary`);
    this.#list = byId(`${panel}-list`);
    this.#path = path;
    this.#render = render;
    this.#repeats = repeats;
    this.#followsLists = followsLists;
    queries.push(this);
  }

  /** Remove the answer, before a question about something else. */
  clear() {
    this.#show(null, null);
  }

  get isAsked() {
    return this.#question !== null;
  }

  async ask(parameters) {
    this.#question = String(new URLSearchParams(parameters));
    show(this.#summary, muted("Asking the node…"));
    this.#list.setAttribute("aria-busy", "true");
    await this.refresh();
    this.#list.scrollTop = 0;
  }

  /** Renew the answer in place. A panel has only one open request, because the node allows few. */
  async refresh() {
    if (this.#isOpen || !this.isAsked) return;
    this.#isOpen = true;
    let asked, request;
    let repetitions = 0;
    do {
      asked = this.#question;
      this.#change = "";
      request = get(`${this.#path}?${asked}`, TIMEOUT_S);
      await Promise.allSettled([request]);
    } while (asked !== this.#question || (this.#change && repetitions++ < REPETITIONS_MAX));
    this.#isOpen = false;
    this.#hasFailed = false;
    const [text, content] = await request.then(this.#render, (error) => {
      this.#hasFailed = true;
      return [html("p", { class: "error" }, error.message)];
    });
    const doubt = this.#change && html("p", { class: "caution" }, `${this.#change} meanwhile, so this may no longer be true.`);
    this.#show([doubt, text, html("p", { class: "muted as-of" }, `As of ${clock(Date.now())}.`)], content);
  }

  outdate(fact) {
    if (fact === "lists" && !this.#followsLists) return;
    if (this.#isOpen) this.#change = CHANGES[fact];
    else this.#withdraw(muted(`${CHANGES[fact]} at ${clock(Date.now())}, so the answer was removed. Ask again.`));
  }

  forgetError() {
    if (this.#hasFailed && !this.#isOpen) this.#withdraw(muted("The node answers again. Ask again."));
  }

  #withdraw(text) {
    if (this.#repeats) {
      this.refresh();
    } else if (this.isAsked) {
      this.#question = null;
      this.#show(text);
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
