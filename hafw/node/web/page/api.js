// Call the HTTP API of the node that served the page. The page sends no other request.

import { signOut, token } from "./session.js";

const TIMEOUT_S = 6;
const CHANGE_TIMEOUT_S = 300;

/** A failed request. Its message is a sentence for people. */
class RequestError extends Error {
  /** `isRefusal` is true if the node has said that it changed nothing. */
  constructor(message, isRefusal = false) {
    super(message);
    this.isRefusal = isRefusal;
  }
}

async function request(path, timeoutS, options) {
  const signal = AbortSignal.timeout(timeoutS * 1000);
  const headers = { Authorization: `Bearer ${token()}` };
  let response, body;
  try {
    response = await fetch(`api/v1/${path}`, { headers, signal, cache: "no-store", ...options });
    body = await response.json();
  } catch {
    if (signal.aborted) throw new RequestError(`The node did not answer within ${timeoutS} s.`);
    if (!response) throw new RequestError("The browser cannot connect to the node.");
  }
  if (response.status === 401) signOut({ refused: true });
  if (response.ok && body) return body;
  const reason = body?.error ?? `HTTP status ${response.status}, without data`;
  throw new RequestError(`The node answered: ${reason}.`, response.status >= 400 && response.status < 500);
}

/** Return the answer to a GET request, or throw a RequestError. */
export const get = (path, timeoutS = TIMEOUT_S) => request(path, timeoutS, {});

/** Return the answer to a POST request, or throw a RequestError. Only action.js calls this. */
export const post = (path, body) => request(path, CHANGE_TIMEOUT_S, { method: "POST", body: JSON.stringify(body) });
