// The filters that the list of episodes and the page of a group share.

import { h } from "../dom.js";
import { remember } from "../parts.js";

export const ALL = "all";
/** Episodes with other ends are retried, and have no rollout. */
const STORED_ENDS = ["done", "truncated", "max_turns", "max_tokens", "context", "prompt_too_long"];

/**
 * A menu whose choice is kept in the view's state under `name`.
 * @param {import("../parts.js").View} view @param {string} name @param {string} label @param {string[]} options
 */
export function choose(view, name, label, options) {
  const onchange = (/** @type {any} */ event) => remember(view, name, event.target.value);
  const entries = [ALL, ...options].map((value) => h("option", { value, key: value, selected: value === view.state[name] }, value));
  return h("label", { key: name }, h("span", null, label), h("select", { onchange }, entries));
}

/** @param {import("../parts.js").View} view @param {string} name @param {string} value */
export function isChosen({ state }, name, value) {
  return !state[name] || state[name] === ALL || state[name] === value;
}

/** The menus for the episodes' ends and tool errors. @param {import("../parts.js").View} view */
export function episodeFilters(view) {
  return [choose(view, "end", "End", STORED_ENDS), choose(view, "errors", "Tool errors", ["some", "none"])];
}

/** @param {import("../parts.js").View} view @param {any} episode */
export function matches(view, episode) {
  return isChosen(view, "end", episode.end) && isChosen(view, "errors", episode.tool_failures ? "some" : "none");
}
