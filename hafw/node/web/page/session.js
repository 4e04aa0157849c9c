// Ask for the token, and keep it for this tab only.

import { byId } from "./dom.js";

const TOKEN = "hafw-token";
const REFUSED = "hafw-refused";
const TOKEN_PATTERN = /^[A-Za-z0-9._~+/=-]{32,128}$/;

export const token = () => sessionStorage.getItem(TOKEN);

/** Forget the token. Loading the page again also removes everything that was read with it. */
export function signOut({ refused }) {
  if (token() === null) return; // A poll without the token may be refused before the page has gone.
  sessionStorage.removeItem(TOKEN);
  if (refused) sessionStorage.setItem(REFUSED, "yes");
  location.reload();
}

/** Return why a text cannot be a token, or "". */
function mistakeIn(text) {
  if (/\s/.test(text)) return "A token has no spaces. Copy it again, without the text around it.";
  return TOKEN_PATTERN.test(text) ? "" : "This is not a whole token. A token is one word of 32 to 128 characters.";
}

/** Show the form unless the tab has a token, and return once it has one. */
export async function signIn() {
  if (token()) return;
  const form = byId("sign-in");
  form.hidden = false;
  byId("refused").hidden = !sessionStorage.getItem(REFUSED);
  byId("token").focus();
  byId("token").addEventListener("input", () => byId("token").setCustomValidity(mistakeIn(byId("token").value.trim())));
  await new Promise((resolve) => {
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      resolve();
    });
  });
  sessionStorage.removeItem(REFUSED);
  sessionStorage.setItem(TOKEN, byId("token").value.trim());
  form.reset();
  form.hidden = true;
}
