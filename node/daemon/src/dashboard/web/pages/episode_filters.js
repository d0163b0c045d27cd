// The filters that the list of episodes and the page of a group share.

import { h } from "../dom.js";

const ALL = "all";

/**
 * A menu whose choice is kept in the view's state under `name`.
 * @param {import("../parts.js").View} view @param {string} name @param {string} label @param {string[]} options
 */
export function choose(view, name, label, options) {
  const onchange = (/** @type {any} */ event) => {
    view.state[name] = event.target.value;
    view.redraw();
  };
  const entries = [ALL, ...options].map((value) => h("option", { value, key: value }, value));
  return h("label", { key: name }, h("span", null, label), h("select", { onchange }, entries));
}

/** @param {import("../parts.js").View} view @param {string} name @param {string} value */
export function isChosen({ state }, name, value) {
  return !state[name] || state[name] === ALL || state[name] === value;
}

/** The menus for the episodes' ends and tool errors. @param {import("../parts.js").View} view @param {any[]} episodes */
export function episodeFilters(view, episodes) {
  const ends = [...new Set(episodes.map((episode) => episode.end).filter(Boolean))].sort();
  const countsErrors = episodes.some((episode) => typeof episode.tool_failures === "number");
  return [choose(view, "end", "End", ends), countsErrors && choose(view, "errors", "Tool errors", ["some", "none"])];
}

/** @param {import("../parts.js").View} view @param {any} episode */
export function matches(view, episode) {
  return isChosen(view, "end", episode.end) && isChosen(view, "errors", episode.tool_failures ? "some" : "none");
}
