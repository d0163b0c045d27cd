// The choice of the jobs that share a chart, and the settings in which they differ.

import { h } from "../dom.js";
import { short } from "../format.js";
import { empty, remember } from "../parts.js";
import { ancestry, hasSteps, jobLabel, knownJobs } from "../runs.js";
import { spec } from "./settings.js";

/** With the page's own job, these take all eight colours. */
const OTHERS_MAX = 7;
/** These keys of a job do not change how it trains, or the page shows them elsewhere. */
const NOT_COMPARED = ["name", "submitted_by", "deployers"];
const HASH = /[0-9a-f]{64}/g;

/**
 * The jobs that are laid over this one. Until the reader chooses, these are the newest that have its first ancestor.
 * @param {import("../parts.js").View} view @param {any} job @returns {any[]}
 */
export function compared(view, job) {
  const jobs = knownJobs(view);
  if (view.state.compared) return view.state.compared.flatMap((/** @type {string} */ id) => jobs.get(id) ?? []);
  const root = (/** @type {any} */ job) => ancestry(jobs, job)[0].job;
  const family = [...jobs.values()].filter((other) => other !== job && root(other) === root(job));
  return family.sort((a, b) => a.submitted - b.submitted).slice(-OTHERS_MAX);
}

/** @param {import("../parts.js").View} view @param {any} job */
export function comparison(view, job) {
  const others = compared(view, job);
  const shown = [job, ...others];
  const offered = [...knownJobs(view).values()].filter((other) => hasSteps(other) && !shown.includes(other));
  const choose = (/** @type {any[]} */ jobs) => remember(view, "compared", jobs.map((other) => other.job));
  const onchange = (/** @type {any} */ event) => {
    choose([...others, ...offered.filter((other) => other.job === event.target.value)]);
    event.target.value = "";
  };
  const isFull = others.length >= OTHERS_MAX;
  const menu = h(
    "select",
    { onchange, disabled: isFull },
    h("option", { value: "" }, isFull ? "at most eight jobs" : "add a job"),
    offered.map((other) => h("option", { value: other.job, key: other.job }, `${other.name} (${short(other.job)})`)),
  );
  const remover = (/** @type {any} */ other) => {
    const label = jobLabel(other, shown);
    const onclick = () => choose(others.filter((remaining) => remaining !== other));
    return h("button", { type: "button", key: other.job, "aria-label": `Remove ${label}`, onclick }, `${label} ✕`);
  };
  return [
    offered.length + others.length > 0 &&
      h("div", { class: "filters", key: "compare" }, h("label", null, h("span", null, "Compare with"), menu), others.map(remover)),
    others.length > 0 && settingsTable(view, shown),
  ];
}

/** @param {import("../parts.js").View} view @param {any[]} jobs */
function settingsTable(view, jobs) {
  const reads = jobs.map((job) => spec(view, job));
  const failed = reads.find((read) => read.failed)?.failed;
  if (failed) return empty("The settings cannot be compared:", failed);
  if (reads.some((read) => !read.value)) return empty("Reading their settings …");
  const rows = differences(reads.map((read) => read.value), "");
  if (!rows.length) return empty("The jobs have the same settings.");
  const titles = ["Key", ...jobs.map((job) => jobLabel(job, jobs))];
  const row = (/** @type {string[]} */ [key, ...values]) =>
    h("tr", { key }, h("th", { scope: "row" }, key), values.map((value) => h("td", null, value)));
  const caption = "Settings that differ";
  return h(
    "div",
    { key: "differences", class: "scrolls", role: "group", "aria-label": caption, tabindex: "0" },
    h(
      "table",
      { class: "narrow" },
      h("caption", null, caption),
      h("thead", null, h("tr", null, titles.map((title) => h("th", { scope: "col" }, title)))),
      h("tbody", null, rows.map(row)),
    ),
  );
}

/** Each path at which the values differ, followed by what each has there. @param {any[]} values @param {string} path @returns {string[][]} */
function differences(values, path) {
  if (NOT_COMPARED.includes(path)) return [];
  if (values.every((value) => typeof value === "object" && value !== null)) {
    const keys = [...new Set(values.flatMap(Object.keys))];
    return keys.flatMap((key) => differences(values.map((value) => value[key]), path ? `${path}.${key}` : key));
  }
  const texts = values.map((value) => JSON.stringify(value) ?? "–");
  return new Set(texts).size > 1 ? [[path, ...texts.map((text) => text.replace(HASH, short).slice(0, 200))]] : [];
}
