// The node's answers, kept up to date by one stream of differences.

import { Refused, ask } from "./session.js";

/** Silence after which the node counts as lost: it says something every second. */
const SILENT_MAX_MS = 15_000;
const AGAIN_MS = 1_000;
/** Longest wait for answers that were asked for anew. */
const ANEW_MAX_MS = 5_000;

/** "stale" ends the open stream, so that a new one tells everything; "told" follows whatever a stream has told. */
const events = new EventTarget();

/**
 * @typedef {{ data?: any, error?: { message?: string } }} Told
 * @typedef {{ told: Map<string, Told>, heard: number, lost: string | null }} Seen
 */

/** Asks for the open page's answers now, not at the stream's next look, and waits until they are drawn. */
export async function refresh() {
  events.dispatchEvent(new Event("stale"));
  await new Promise((told) => {
    events.addEventListener("told", () => requestAnimationFrame(told), { once: true });
    setTimeout(told, ANEW_MAX_MS);
  });
}

/**
 * Follows `paths` until `signal` ends it, and calls `changed` after each change. A tab that nobody sees asks nothing.
 * @param {string[]} paths
 * @param {AbortSignal} signal
 * @param {(seen: Seen) => void} changed
 */
export async function follow(paths, signal, changed) {
  /** @type {Seen} */
  const seen = { told: new Map(), heard: Date.now(), lost: null };
  while (!signal.aborted) {
    // A browser has six connections to a node for all its tabs, and each stream holds one.
    if (document.hidden) {
      await new Promise((shown) => document.addEventListener("visibilitychange", shown, { once: true }));
      continue;
    }
    const stream = new AbortController();
    document.addEventListener("visibilitychange", () => stream.abort(), { signal: stream.signal });
    events.addEventListener("stale", () => stream.abort(), { signal: stream.signal });
    // What was told stays on the page until the new stream has told it anew.
    const told = new Map();
    try {
      await listen(paths, AbortSignal.any([signal, stream.signal]), (lines) => {
        const news = lines.filter((line) => line !== "");
        for (const line of news) take(told, JSON.parse(line));
        const wasLost = seen.lost !== null;
        seen.told = told;
        seen.heard = Date.now();
        seen.lost = null;
        if (news.length > 0 || wasLost) changed(seen);
        if (told.size === new Set(paths).size) events.dispatchEvent(new Event("told"));
      });
    } catch (error) {
      if (signal.aborted || stream.signal.aborted) continue;
      if (error instanceof Refused && error.status === 401) throw error;
      seen.lost = error instanceof Refused ? error.message : "the node does not respond";
      changed(seen);
    } finally {
      stream.abort();
    }
    await new Promise((done) => setTimeout(done, AGAIN_MS));
  }
}

/** @param {string[]} paths @param {AbortSignal} signal @param {(lines: string[]) => void} heard */
async function listen(paths, signal, heard) {
  const silence = new AbortController();
  const response = await ask("watch", {
    method: "POST",
    body: JSON.stringify({ paths }),
    signal: AbortSignal.any([signal, silence.signal]),
  });
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let rest = "";
  for (;;) {
    const timer = setTimeout(() => silence.abort(), SILENT_MAX_MS);
    const { done, value } = await reader.read().finally(() => clearTimeout(timer));
    if (done) throw new Error("the stream ended");
    const lines = (rest + decoder.decode(value, { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    heard(lines);
  }
}

/** @param {Map<string, Told>} told @param {{ path: string, steps: any[][] }} news */
function take(told, { path, steps }) {
  const root = { value: told.get(path) ?? null };
  for (const step of steps) apply(root, step);
  told.set(path, /** @type {Told} */ (root.value));
}

/** A step of a difference, as `diff.rs` describes it. @param {{ value: any }} root @param {any[]} step */
export function apply(root, step) {
  const way = ["value", ...step[0]];
  if (step.length === 5) {
    const list = way.reduce((/** @type {any} */ at, key) => at[key], root);
    list.splice(step[2], step[3], ...step[4]);
    return;
  }
  const last = way.pop();
  const at = way.reduce((/** @type {any} */ at, key) => at[key], root);
  if (step.length === 1) delete at[last];
  // Names of others' task sets are keys, and `__proto__` would not be one by assignment.
  else Object.defineProperty(at, last, { value: step[1], writable: true, enumerable: true, configurable: true });
}
