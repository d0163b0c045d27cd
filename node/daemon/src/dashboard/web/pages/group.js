// The episodes of one group side by side.

import { h } from "../dom.js";
import { ENDS, sentence } from "../facts.js";
import { count, figure } from "../format.js";
import { empty, headline, kept, section } from "../parts.js";
import { get } from "../session.js";
import { taskOf } from "../tasks.js";
import { rewardOf, talk, task } from "./episode.js";
import { choose, episodeFilters, isChosen, matches } from "./episode_filters.js";

export const group = { title: "Group", paths: () => ["jobs"], view };

/** @typedef {{ episodes: any[], errors: string[], busy: boolean }} Group */

/** @param {import("../parts.js").View} view */
function view(view) {
  /** @type {Group} */
  const { episodes, errors, busy } = kept(view, "group", () => load(view));
  if (!episodes.length) {
    const why = busy ? "Reading its episodes …" : errors[0];
    return [headline({ tone: busy ? "calm" : "look", text: "Group", why })];
  }
  const first = episodes[0].details.rollout;
  const shown = episodes.filter((episode) => matches(view, episode) && isChosen(view, "reward", rewardText(episode)));
  const rewards = [...new Set(episodes.map(rewardText))];
  const missing = errors.length ? ` ${count(errors.length, "more episode")} could not be read: ${errors[0]}` : "";
  return [
    headline({
      tone: errors.length ? "look" : "calm",
      text: `${count(episodes.length, "episode")} of task ${first.task.id}`,
      why: `The highest reward comes first.${missing}`,
    }),
    view.session.sees_texts && section("Task", task(taskOf(view, first, first))),
    h("div", { class: "filters", key: "filters" }, choose(view, "reward", "Reward", rewards), episodeFilters(view)),
    shown.length
      ? h("div", { class: "side-by-side", key: "episodes" }, shown.map((episode) => column(view, episode)))
      : empty("No episode of this group matches the filters."),
  ];
}

/**
 * Reads the episodes that the address names, and the others that a step took with them.
 * @param {import("../parts.js").View} view @returns {Group}
 */
function load(view) {
  /** @type {Group} */
  const group = { episodes: [], errors: [], busy: true };
  const ids = new Set(view.args);
  const read = async () => {
    for (const id of ids) {
      try {
        const details = await get(`data/rollouts/${encodeURIComponent(id)}`);
        for (const other of details.trained?.group ?? []) ids.add(other);
        group.episodes.push(summary(details));
        group.episodes.sort((a, b) => Number(a.reward === null) - Number(b.reward === null) || b.reward - a.reward);
      } catch (error) {
        group.errors.push(sentence(/** @type {Error} */ (error).message));
      }
      view.redraw();
    }
    group.busy = false;
  };
  read().finally(view.redraw);
  return group;
}

/** @param {any} details */
function summary(details) {
  const { end, metrics } = details.rollout;
  return { details, ...rewardOf(details), end, tool_failures: metrics["tools/failures"] };
}

/** @param {any} episode */
function rewardText(episode) {
  return episode.reward === null ? "none" : figure(episode.reward);
}

/** @param {import("../parts.js").View} view @param {any} episode */
function column(view, episode) {
  const { id, rollout, messages, trained } = episode.details;
  const facts = [
    trained?.advantages?.length === 1 && `advantage ${figure(trained.advantages[0])}`,
    count(rollout.turns.length, "turn"),
    episode.end === "done" ? "finished" : (ENDS[episode.end] ?? episode.end),
    episode.tool_failures && count(episode.tool_failures, "tool error"),
    messages?.length > 1 && `the last of ${messages.length} conversations`,
  ];
  /** @type {any[]} */
  const conversation = messages?.[messages.length - 1] ?? [];
  const promptLength = Math.max(0, conversation.findIndex((message) => message.turn !== null));
  const title = `${episode.reward === null ? "No reward" : `Reward ${rewardText(episode)}`}${episode.isAgents ? " from its agent" : ""}`;
  return h(
    "article",
    { key: id },
    h("h2", null, h("a", { href: `#/episode/${id}` }, title)),
    h("p", { class: "soft" }, facts.filter(Boolean).join(", ")),
    promptLength > 0 &&
      h("details", null, h("summary", null, "Prompt"), talk(view, id, conversation.slice(0, promptLength), rollout.turns)),
    talk(view, id, conversation.slice(promptLength), rollout.turns),
  );
}
