// Requests to the node. Each brings a key that only pages of this origin can read; the browser adds the cookie.

/** The address of the dashboard's directory, which a proxy may have put below any path. */
export const BASE = new URL(".", import.meta.url);
/** Several nodes behind one proxy share an origin, and with it the storage. */
const KEY = `starling-page${BASE.pathname.replace(/\/dashboard\/$/, "")}`;

/**
 * @typedef {{ may_act: boolean, sees_texts: boolean, ends: number, node: string, version: string, isPreview?: boolean }} Session
 */

/** An answer that is not a success. */
export class Refused extends Error {
  /** @param {number} status @param {any} body */
  constructor(status, body) {
    super(body?.error?.message ?? `the node returned ${status}`);
    this.status = status;
    /** @type {string | undefined} */
    this.code = body?.error?.code;
  }
}

/** @param {string} path @param {RequestInit} [init] */
export async function ask(path, init = {}) {
  const headers = { "content-type": "application/json", "x-starling-page": localStorage.getItem(KEY) ?? "" };
  const response = await fetch(`${BASE}${path}`, { ...init, headers });
  if (response.ok) return response;
  throw new Refused(response.status, await response.json().catch(() => null));
}

/** @param {string} path @returns {Promise<any>} */
export async function get(path) {
  return (await ask(path)).json();
}

/** A file as a data URL, since an `img` cannot send the key. @param {string} path @returns {Promise<string>} */
export async function dataUrl(path) {
  const reader = new FileReader();
  reader.readAsDataURL(await (await ask(path)).blob());
  return new Promise((resolve) => reader.addEventListener("load", () => resolve(String(reader.result))));
}

/** @param {string} path @param {unknown} body @returns {Promise<any>} */
export async function post(path, body) {
  return (await ask(path, { method: "POST", body: JSON.stringify(body) })).json();
}

/**
 * The session of this browser, or the one that the link in the address opens.
 * @returns {Promise<Session>}
 */
export async function enter() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  const isReadOnly = new URLSearchParams(location.search).has("read-only");
  // The code leaves the address before anything else, and with it the browser's history.
  if (code) history.replaceState(null, "", location.pathname);
  if (localStorage.getItem(KEY)) {
    try {
      const session = await get("session");
      // An owner's page stays one, also where a link for readers is tried out.
      if (!code || session.may_act) return { ...session, isPreview: isReadOnly && session.may_act };
    } catch (error) {
      if (!code || !(error instanceof Refused)) throw error;
    }
  }
  if (!code) throw new Refused(401, null);
  const opened = await post("session", { code });
  localStorage.setItem(KEY, opened.key);
  return opened.session;
}
