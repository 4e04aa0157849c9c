// Show one view at a time. The address's fragment names a view, or a section of one.

import { byId } from "./dom.js";

const actions = [];
let current = null;

const sections = () => [...document.querySelectorAll("[data-view]")];

/** Return whether somebody can see a view now. */
export const isInView = (view) => view === current && !document.hidden;

/** Call `action` whenever a view is opened. */
export function onOpen(view, action) {
  actions.push([view, action]);
}

/** Show the view that the fragment names. Without a link in the menu, that is the first one. */
function followFragment() {
  const links = [...byId("menu").querySelectorAll("a:not([hidden])")];
  const target = sections().find((section) => `#${section.id}` === location.hash);
  const wanted = target ? `#${target.dataset.view}` : location.hash;
  const chosen = links.find((link) => link.hash === wanted) ?? links[0];
  const before = current;
  current = chosen.hash.slice(1);
  for (const link of links) link.ariaCurrent = link === chosen ? "page" : null;
  for (const section of sections()) section.hidden = section.dataset.view !== current;
  const isFurtherDown = target && !target.hidden && target !== sections().find((section) => !section.hidden);
  if (isFurtherDown) target.scrollIntoView();
  else scrollTo(0, 0);
  for (const [view, action] of actions) {
    if (view === current && view !== before) action();
  }
}

/** Offer the views that the token's scopes allow, and open one. */
export function startViews(scopes, isGateway) {
  for (const link of byId("menu").children) {
    link.hidden = !scopes.includes(link.dataset.scope) || (!isGateway && link.matches(".gateway-only"));
  }
  byId("menu").hidden = false;
  addEventListener("hashchange", followFragment);
  followFragment();
}
