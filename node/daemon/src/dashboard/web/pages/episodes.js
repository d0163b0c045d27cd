// What do good and bad episodes have in common?

import { h } from "../dom.js";
import { ENDS } from "../facts.js";
import { clock, count, figure, short, version } from "../format.js";
import { empty, headline, section } from "../parts.js";
import { get } from "../session.js";
import { table } from "../table.js";
import { preview, taskOf } from "../tasks.js";
import { choose, episodeFilters, isChosen, matches } from "./episode_filters.js";

export const episodes = { title: "Episodes", paths: () => ["jobs"], view };

/** Episodes in an answer; more would take seconds to read. */
const MOST = 2000;
/** The more a circle is filled, the better the reward, from the set's lowest to its highest. */
const FILLS = ["○", "◔", "◑", "◕", "●"];
const UNSCORED = "◌";

/** @param {import("../parts.js").View} view */
function view(view) {
  const jobs = (view.told("jobs")?.jobs ?? []).filter((/** @type {any} */ j) => j.job);
  const job =
    jobs.find((/** @type {any} */ j) => j.job === view.args[0]) ??
    jobs.find((/** @type {any} */ j) => !j.end) ??
    jobs[jobs.length - 1];
  if (!job) {
    return [
      headline({ tone: "calm", text: "There are no episodes yet." }),
      empty("Clients run them for jobs.", "`starling job submit job.toml` submits one."),
    ];
  }
  const { rollouts, failed, own } = load(view, job);
  const chosen = h(
    "label",
    { class: "filter", key: "job" },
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
            `${j.name ?? short(j.job)} on ${j.model}`,
          ),
        ),
    ),
  );
  const title = `Episodes of ${job.name ?? short(job.job)}`;
  if (!rollouts)
    return [headline({ tone: failed ? "look" : "calm", text: title, why: failed ?? "Reading them …" }), chosen];
  if (!rollouts.length) {
    const text = "This node has not run any episodes yet, and stores none from other nodes.";
    return [headline({ tone: "calm", text: title }), chosen, empty(text)];
  }
  const groups = grouped(rollouts);
  const taught = groups.filter((group) => group.low < group.high).length;
  const most = own
    ? `${count(rollouts.length, "episode")} that this node ran`
    : `${rollouts.length === MOST ? `The first ${count(MOST, "episode")} by id` : count(rollouts.length, "episode")} on this node`;
  return [
    headline({
      tone: "calm",
      text: title,
      why: `${most}, in ${count(groups.length, "group")}. In ${taught} of these groups the rewards differ, which gives a training signal.`,
    }),
    chosen,
    filters(view, groups),
    section(
      "Tasks",
      rows(
        view,
        job,
        groups.filter((group) => fits(view, group)),
      ),
    ),
    h(
      "p",
      { class: "soft", key: "legend" },
      `A task's link shows its group side by side. ` +
        `Each circle is an episode: ${FILLS[0]} has the set's lowest reward, ${FILLS[4]} its highest. ` +
        `${UNSCORED} got no reward from its agent, and is left out of this page's means.`,
    ),
  ];
}

/** Reads the episodes again after each step. @param {import("../parts.js").View} view @param {any} job */
function load(view, job) {
  const { state } = view;
  const wanted = `${job.job} ${job.steps}`;
  if (state.wanted !== wanted && !state.busy) {
    Object.assign(state, { wanted, busy: true });
    get(`data/rollouts?job=${job.job}&limit=${MOST}`)
      .then(({ rollouts, own }) => Object.assign(state, { rollouts, own, failed: undefined }))
      .catch((error) => Object.assign(state, { failed: error.message }))
      .finally(() => {
        state.busy = false;
        view.redraw();
      });
  }
  return /** @type {{ rollouts?: any[], failed?: string, own?: boolean }} */ (state);
}

/** Episodes by their group, or by their task in an evaluation. @param {any[]} rollouts */
function grouped(rollouts) {
  /** @type {Map<string, { key: string, task: any, use: string, list: any[], low: number, high: number, mean: number }>} */
  const groups = new Map();
  for (const r of rollouts) {
    const use =
      r.consumed_by !== null ? `version ${version(r.consumed_by)}` : r.purpose !== "train" ? "evaluation" : "not yet";
    const key = `${r.task.set} ${r.task.id} ${use} ${JSON.stringify(r.purpose.eval?.phase ?? r.group)}`;
    const group = groups.get(key) ?? { key, task: r.task, use, list: [], low: 0, high: 0, mean: 0 };
    group.list.push(r);
    groups.set(key, group);
  }
  for (const group of groups.values()) {
    const rewards = group.list.filter((r) => !r.unscored).map((r) => r.reward);
    group.list.sort((a, b) => a.reward - b.reward || a.started - b.started);
    group.low = Math.min(...rewards);
    group.high = Math.max(...rewards);
    group.mean = rewards.reduce((sum, r) => sum + r, 0) / rewards.length;
  }
  return [...groups.values()].sort((a, b) => newest(b) - newest(a));
}

/** @param {{ list: any[] }} group */
function newest(group) {
  return Math.max(...group.list.map((r) => r.started));
}

const KINDS = { mixed: "rewards differ", low: "all at the lowest", high: "all at the highest", unscored: "none" };

/** @param {import("../parts.js").View} view @param {any[]} groups */
function filters(view, groups) {
  const episodes = groups.flatMap((group) => group.list);
  const of = (/** @type {(r: any) => string} */ read) => [...new Set(episodes.map(read))].sort();
  return h("div", { class: "filters", key: "filters" }, [
    choose(view, "set", "Set", of((r) => r.task.set)),
    choose(view, "agent", "Agent", of((r) => r.agent)),
    choose(view, "kind", "Rewards", Object.values(KINDS)),
    episodeFilters(view, episodes),
  ]);
}

/** @param {import("../parts.js").View} view @param {any} episode */
function isShown(view, episode) {
  return isChosen(view, "agent", episode.agent) && matches(view, episode);
}

/** @param {import("../parts.js").View} view @param {any} group */
function fits(view, group) {
  const level = group.high > 0 ? "high" : "low";
  const kind = group.low < group.high ? "mixed" : group.low === group.high ? level : "unscored";
  return (
    isChosen(view, "set", group.task.set) &&
    isChosen(view, "kind", KINDS[kind]) &&
    group.list.some((/** @type {any} */ r) => isShown(view, r))
  );
}

/** @param {import("../parts.js").View} view @param {any} job @param {any[]} groups */
function rows(view, job, groups) {
  /** @type {Map<string, [number, number]>} */
  const ranges = new Map();
  for (const { task, low, high } of groups) {
    const [from, to] = ranges.get(task.set) ?? [low, high];
    ranges.set(task.set, [Math.min(from, low), Math.max(to, high)]);
  }
  const dot = (/** @type {any} */ r) => {
    const [low, high] = ranges.get(r.task.set) ?? [0, 1];
    const share = high > low ? (r.reward - low) / (high - low) : r.reward > 0 ? 1 : 0;
    const reward = r.unscored ? "no reward from its agent" : `reward ${figure(r.reward)}`;
    const errors = r.tool_failures && count(r.tool_failures, "tool error");
    const said = [reward, ENDS[r.end], errors, count(r.turns, "turn"), clock(r.started)].filter(Boolean).join(", ");
    return h(
      "a",
      { key: r.id, class: "dot", href: `#/episode/${r.id}`, title: said, "aria-label": said },
      r.unscored ? UNSCORED : FILLS[Math.round(share * 4)],
    );
  };
  return table(view, {
    name: "tasks",
    rows: groups,
    key: (group) => group.key,
    words: (group) => `${group.key} ${group.list.map((/** @type {any} */ r) => r.agent).join(" ")}`,
    columns: [
      {
        title: "Task",
        cell: (group) => [
          h("a", { href: `#/group/${group.list.map((/** @type {any} */ r) => r.id).join("/")}` }, group.task.id),
          h("span", { class: "soft" }, ` ${group.task.set}`),
          view.session.sees_texts && h("div", { class: "preview" }, preview(taskOf(view, job, group.list[0]))),
        ],
        by: (group) => group.task.id,
      },
      {
        title: "Episodes",
        cell: (group) => h("span", { class: "dots" }, group.list.filter((/** @type {any} */ r) => isShown(view, r)).map(dot)),
        by: (group) => group.list.length,
      },
      { title: "Mean reward", cell: (group) => figure(group.mean), by: (group) => group.mean, right: true },
      { title: "Trained", cell: (group) => group.use, by: (group) => group.use },
    ],
  });
}
