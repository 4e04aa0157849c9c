// Read from the HTTP API of the node that served the page. The page sends no other request.

import { signOut, token } from "./session.js";

const TIMEOUT_S = 6;

/** Return the answer to a GET request, or throw an Error whose message is a sentence for people. */
export async function get(path, timeoutS = TIMEOUT_S) {
  const signal = AbortSignal.timeout(timeoutS * 1000);
  const headers = { Authorization: `Bearer ${token()}` };
  let response, body;
  try {
    response = await fetch(`api/v1/${path}`, { headers, signal, cache: "no-store" });
    body = await response.json();
  } catch {
    if (signal.aborted) throw new Error(`The node did not answer within ${timeoutS} s.`);
    if (!response) throw new Error("The browser cannot connect to the node.");
  }
  if (response.status === 401) signOut({ refused: true });
  if (response.ok && body) return body;
  const reason = body?.error ?? `HTTP status ${response.status}, without data`;
  throw new Error(`The node answered: ${reason}.`);
}
