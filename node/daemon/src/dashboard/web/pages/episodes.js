// What do good and bad episodes have in common?

import { h } from "../dom.js";
import { ENDS, evaluatedWhen, sentence } from "../facts.js";
import { clock, count, figure, short, version } from "../format.js";
import { empty, headline, kept, remember, section, sign } from "../parts.js";
import { hasSteps } from "../runs.js";
import { table } from "../table.js";
import { preview, taskOf } from "../tasks.js";
import { ALL, choose, episodeFilters, isChosen, matches } from "./episode_filters.js";
import { Search } from "./episode_search.js";
import { spec } from "./settings.js";

/**
 * @typedef {import("../parts.js").View} View
 * @typedef {import("./episode_search.js").Group} Group
 * @typedef {import("./episode_search.js").Ranges} Ranges
 */

export const episodes = { title: "Episodes", paths: () => ["jobs"], view };

/** The more a circle is filled, the better the reward, from the set's lowest to its highest. */
const FILLS = ["○", "◔", "◑", "◕", "●"];
const UNSCORED = "◌";
const KINDS = { mixed: "rewards differ", equal: "all equal", low: "all at the lowest", high: "all at the highest", unscored: "none" };
const TRAINED = "training";
const NOT_TRAINED = "not trained";
/** The names of the menus in the view's state. */
const MENUS = ["use", "set", "kind", "end", "errors"];

/** @param {View} view */
function view(view) {
  /** @type {any[]} */
  const jobs = (view.told("jobs")?.jobs ?? []).filter((/** @type {any} */ j) => j.job);
  jobs.sort((a, b) => (a.resumed ?? 0) - (b.resumed ?? 0));
  const id = view.args[0] ?? view.state.job;
  const job = id ? jobs.find((j) => j.job === id || j.submissions?.includes(id)) : (jobs.find((j) => !j.end) ?? jobs.at(-1));
  if (!job && id) {
    return [
      headline({ tone: "look", text: `The episodes of job ${short(id)} are not known here.`, why: "It may have been deleted, or its model dropped." }),
      h("a", { href: "#/jobs" }, "All jobs"),
    ];
  }
  if (!job) {
    return [
      headline({ tone: "calm", text: "There are no episodes yet." }),
      empty("Clients run them for jobs.", "`starling job submit job.toml` submits one."),
    ];
  }
  // The page stays with its job when that one ends.
  view.state.job = job.job;
  const chosen = h(
    "label",
    { key: "job" },
    h("span", null, "Job"),
    h(
      "select",
      { value: job.job, onchange: (/** @type {any} */ event) => (location.hash = `#/episodes/${event.target.value}`) },
      [...jobs]
        .reverse()
        .map((j) =>
          h(
            "option",
            { value: j.job, key: j.job, selected: j.job === job.job },
            `${j.name ?? short(j.job)} on ${j.model}${j.submitted ? `, ${clock(j.submitted)}` : ""}`,
          ),
        ),
    ),
  );
  const title = `Episodes of ${job.name ?? short(job.job)}`;
  if (job.error) return [headline({ tone: "look", text: title, why: sentence(job.error) }), chosen];
  const search = currentSearch(view, job);
  const button = (/** @type {string} */ text, /** @type {() => void} */ onclick) =>
    !search.busy && h("p", { key: text }, h("button", { type: "button", onclick }, text));
  const showMore = () => {
    view.state.follows = false;
    void search.more();
  };
  const isOutdated = !view.state.follows && view.state.progress !== progressOf(job);
  return [
    headline({ tone: "calm", text: title, why: summary(search) }),
    h("div", { class: "filters", key: "scope" }, chosen, scopeFilters(view, job)),
    h("div", { class: "filters", key: "filters" }, filters(view, job)),
    gaps(search).map((text) => h("p", { key: text }, sign("look"), ` ${text}`)),
    isOutdated && button("Include the newest steps", () => change(view, { choices: undefined })),
    search.groups.length > 0 && section("Groups", rows(view, job, search)),
    !search.isComplete && button(search.failed ? "Try again" : "Show more", showMore),
    h(
      "p",
      { class: "soft", key: "legend" },
      `A task's link shows its group side by side. ` +
        `Each circle is an episode: ${FILLS[0]} has the set's lowest reward, ${FILLS[4]} its highest${extremes(search)}. ` +
        `${UNSCORED} has no reward, and is left out of this page's means; in a job with judges, only episodes that trained have one. ` +
        "Grey ones do not match the filters.",
    ),
  ];
}

/** @param {View} view @param {Record<string, unknown>} news */
function change(view, news) {
  Object.assign(view.state, news);
  view.redraw();
}

/** Changes whenever the job has further episodes to show. @param {any} job */
function progressOf(job) {
  return `${job.version} ${job.evaluations.length} ${job.end} ${job.resumed}`;
}

/**
 * Starts a search when the filters change. Only the unfiltered list follows new steps, as a search may read the whole job.
 * @param {View} view @param {any} job @returns {Search}
 */
function currentSearch(view, job) {
  const { state } = view;
  const values = [state.step, state.text, ...MENUS.map((name) => (state[name] === ALL ? "" : state[name]))];
  const choices = [job.job, ...values].join("\n");
  const isChanged = state.choices !== choices;
  const progress = progressOf(job);
  if (isChanged || (state.follows && state.progress !== progress && !state.newest.busy)) {
    if (state.newest) state.newest.cancelled = true;
    // The search of a single step needs the rewards that earlier searches have seen.
    const ranges = kept(view, `ranges ${job.job}`, () => /** @type {Ranges} */ (new Map()));
    const usesRanges = [KINDS.low, KINDS.high].includes(state.kind);
    const text = view.session.sees_texts ? (state.text ?? "").trim() : "";
    const search = new Search(job, scope(view, job), { ranges, usesRanges, text, matches: (group) => fits(view, group, ranges) }, view.redraw);
    Object.assign(state, { choices, progress, newest: search, follows: !values.some(Boolean) });
    if (isChanged) state.shown = search;
    // After a step, the former rows stay until the new ones are complete.
    void search.more().then(() => state.follows && !search.cancelled && change(view, { shown: search }));
  }
  return state.shown;
}

/** @param {View} view @param {any} job @returns {import("./episode_search.js").Scope} */
function scope(view, job) {
  const oldest = job.first_step + 1;
  const newest = isChosen(view, "use", TRAINED) ? job.steps : 0;
  if (!view.state.step || newest < oldest) return { newest, oldest, untrained: view.state.use !== TRAINED };
  const step = Math.floor(view.state.step);
  return { newest: Math.min(step, newest), oldest: Math.max(step, oldest), untrained: false };
}

/** @param {Search} search */
function summary({ busy, groups, read, isComplete }) {
  if (busy) return `Reading them … ${count(groups.length, "group")} among ${count(read, "episode")} so far.`;
  const found = `Found ${count(groups.length, "group")} among ${isComplete ? "" : "the newest "}${count(read, "episode")}.`;
  const mixed = groups.filter((group) => group.low < group.high).length;
  return groups.length ? `${found} The rewards differ in ${mixed}.` : found;
}

/** @param {Search} search */
function extremes({ filter: { ranges } }) {
  const all = [...ranges].map(([set, [low, high]]) => `${set}: ${figure(low)} to ${figure(high)}`);
  return all.length ? `, among the episodes read so far (${all.join("; ")})` : "";
}

/** What the list lacks, and why. @param {Search} search @returns {string[]} */
function gaps({ failed, own, missing, unreachable, unknownSteps }) {
  return [
    failed && sentence(`the search has stopped: ${failed}`),
    own && "No server lists the job's episodes for this node, so these are only some of those that it ran, with their agents' rewards.",
    missing && `No responding node stores ${count(missing, "further episode")}. Nodes delete the oldest episodes when their history quota is full.`,
    unreachable.size && `These nodes did not respond: ${[...unreachable].map(short).join(", ")}.`,
    unknownSteps && `No responding node has a record of ${count(unknownSteps, "step")}.`,
  ].flatMap((text) => text || []);
}

/** A field whose text is kept in the view's state. @param {View} view @param {string} name @param {string} label @param {object} props */
function field(view, name, label, props) {
  const oninput = (/** @type {any} */ event) => remember(view, name, event.target.value);
  return h("label", { key: name }, h("span", null, label), h("input", { ...props, value: view.state[name], oninput }));
}

/** @param {View} view @param {any} job */
function scopeFilters(view, job) {
  const evaluations = new Set(job.evaluations.map((/** @type {any} */ { step }) => evaluationOf(step)).reverse());
  const [min, max] = [job.first_step + 1, job.steps];
  const disabled = !hasSteps(job) || !isChosen(view, "use", TRAINED);
  return [
    choose(view, "use", "Use", [TRAINED, NOT_TRAINED, ...evaluations]),
    field(view, "step", "Step", { type: "number", min, max, disabled, placeholder: hasSteps(job) && `${min}–${max}` }),
  ];
}

/** @param {View} view @param {any} job */
function filters(view, job) {
  const sets = (spec(view, job).value?.tasks ?? []).map((/** @type {any} */ set) => set.name);
  return [
    field(view, "text", view.session.sees_texts ? "Text, task id or agent" : "Task id or agent", { type: "search" }),
    sets.length > 1 && choose(view, "set", "Set", sets),
    choose(view, "kind", "Rewards", Object.values(KINDS)),
    episodeFilters(view),
  ];
}

/** @param {number | null} step */
function evaluationOf(step) {
  return step === null ? "evaluation" : `evaluation ${evaluatedWhen(step)}`;
}

/** @param {Group} group */
function useOf(group) {
  if (!group.trains) return evaluationOf(group.evaluated);
  return group.step || group.version ? TRAINED : NOT_TRAINED;
}

/** @param {View} view @param {any} episode */
function isMatch(view, episode) {
  const text = (view.state.text ?? "").trim().toLowerCase();
  return (episode.hasText || `${episode.task.id} ${episode.agent}`.toLowerCase().includes(text)) && matches(view, episode);
}

/** The entries of the menu of rewards that describe a group. @param {Group} group @param {Ranges} ranges */
function kindsOf({ low, high, task }, ranges) {
  if (low !== high) return [low < high ? KINDS.mixed : KINDS.unscored];
  const [lowest, highest] = ranges.get(task.set) ?? [];
  return [KINDS.equal, low === lowest && KINDS.low, high === highest && KINDS.high].flatMap((kind) => kind || []);
}

/** @param {View} view @param {Group} group @param {Ranges} ranges */
function fits(view, group, ranges) {
  return (
    isChosen(view, "use", useOf(group)) &&
    isChosen(view, "set", group.task.set) &&
    kindsOf(group, ranges).some((kind) => isChosen(view, "kind", kind)) &&
    group.list.some((episode) => isMatch(view, episode))
  );
}

/** @param {View} view @param {any} job @param {Search} search */
function rows(view, job, { groups, filter: { ranges } }) {
  const dot = (/** @type {any} */ r) => {
    const [low, high] = ranges.get(r.task.set) ?? [0, 1];
    const share = high > low ? (r.reward - low) / (high - low) : 0.5;
    const reward = r.reward === null ? "no reward" : `reward ${figure(r.reward)}`;
    const errors = r.tool_failures && count(r.tool_failures, "tool error");
    const said = [reward, ENDS[r.end], errors, count(r.turns, "turn"), r.agent, clock(r.started)].filter(Boolean).join(", ");
    return h(
      "a",
      { key: r.id, class: isMatch(view, r) ? "dot" : "dot unmatched", href: `#/episode/${r.id}`, title: said, "aria-label": said },
      r.reward === null ? UNSCORED : FILLS[Math.round(share * 4)],
    );
  };
  const use = (/** @type {Group} */ group) => {
    if (group.step) return `step ${group.step}`;
    return group.version ? `policy version v${version(group.version)}` : useOf(group);
  };
  const lack = (/** @type {Group} */ { trains, size, list }) =>
    trains && job.group_size !== null && list.length < (size ?? 0) && h("span", { class: "soft" }, `${list.length} of ${size}`);
  return table(view, {
    name: "groups",
    rows: groups,
    key: (group) => group.key,
    columns: [
      { title: "Use", cell: use, by: (group) => group.step ?? group.version ?? 0 },
      {
        title: "Task",
        cell: (group) => [
          h("a", { href: `#/group/${group.list.map((r) => r.id).join("/")}` }, group.task.id),
          h("span", { class: "soft" }, ` ${group.task.set}`),
          view.session.sees_texts && h("div", { class: "preview" }, preview(taskOf(view, { job: group.job, model: job.model }, group.list[0]))),
        ],
        by: (group) => group.task.id,
      },
      {
        title: "Episodes",
        cell: (group) => [h("span", { class: "dots" }, group.list.map(dot)), lack(group)],
        by: (group) => group.list.length,
      },
      { title: "Mean reward", cell: (group) => figure(group.mean), by: (group) => group.mean, right: true },
    ],
  });
}
