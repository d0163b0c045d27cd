// What several pages are made of.

import { h } from "./dom.js";
import { sentence } from "./facts.js";
import { clock, span } from "./format.js";

/**
 * @typedef {import("./dom.js").Child} Child
 * @typedef {import("./facts.js").Wait} Wait
 * @typedef {{
 *   told: (path: string) => any, error: (path: string) => string | undefined, args: string[], now: number,
 *   session: import("./session.js").Session, state: Record<string, any>, redraw: () => void,
 * }} View  what a page is drawn from
 */

/** @typedef {"good" | "calm" | "look" | "bad"} Tone */

/**
 * What the page keeps under `name`, made by `first`.
 * @template Kept
 * @param {View} view @param {string} name @param {() => Kept} first
 * @returns {Kept}
 */
export function kept({ state }, name, first) {
  if (!(name in state)) state[name] = first();
  return state[name];
}

/** Keeps a reader's choice, also over a reload and the way back to this page. @param {View} view @param {string} name @param {unknown} value */
export function remember(view, name, value) {
  view.state[name] = value;
  history.replaceState({ ...history.state, [name]: value }, "");
  view.redraw();
}

/** A sign is a shape and a word for it, besides its colour. */
/** @type {Record<Tone, [string, string]>} */
const SIGNS = {
  good: ["✓", "fine"],
  calm: ["○", "for your information"],
  look: ["!", "needs a look"],
  bad: ["✕", "broken"],
};

/** @param {Tone} tone */
export function sign(tone) {
  const [shape, word] = SIGNS[tone];
  return h("span", { class: `sign ${tone}`, role: "img", "aria-label": word }, shape);
}

/** Text with commands between back ticks. @param {string} text */
export function prose(text) {
  return text.split("`").map((part, i) => (i % 2 ? h("code", { key: i }, part) : part));
}

/** The page's first lines: a sentence, and what stands behind it. @param {import("./facts.js").Verdict} verdict @param {Child[]} more */
export function headline(verdict, ...more) {
  return h(
    "header",
    { class: "headline", key: "headline" },
    // What is only a subject has no sign.
    h("h1", null, verdict.tone !== "calm" && sign(verdict.tone), h("span", null, verdict.text)),
    verdict.why && h("p", { class: "soft" }, verdict.why),
    more,
  );
}

/** @param {string} title @param {Child[]} content */
export function section(title, ...content) {
  return h("section", { key: title }, h("h2", null, title), content);
}

/** Names and values; a value that is not there says so. @param {[string, Child][]} list */
export function facts(list) {
  const row = (/** @type {[string, Child]} */ [name, value]) =>
    h("div", { key: name }, h("dt", null, name), h("dd", null, value));
  return h("dl", { class: "facts" }, list.filter(([, value]) => value !== false).map(row));
}

/** What to do where there is nothing to see yet. @param {string} text @param {string} [next] */
export function empty(text, next) {
  return h("p", { class: "empty" }, text, next && [" ", prose(next)]);
}

/** @param {Wait} wait @param {number} now */
export function waiting(wait, now) {
  const tone = wait.title ? "look" : "calm";
  return h(
    "li",
    { class: `wait ${tone}` },
    sign(tone),
    h(
      "div",
      null,
      wait.title && h("h3", null, wait.title),
      wait.details.map((text) => h("p", null, sentence(text))),
      h("p", { class: "soft" }, `Since ${clock(wait.since)}, for ${span(now - wait.since)}.`),
      wait.remedy && h("p", null, "What helps: ", prose(wait.remedy)),
    ),
  );
}

/** @param {number} done @param {number} of @param {string} label */
export function bar(done, of, label) {
  return h("progress", { max: of || 1, value: done, "aria-label": label });
}
