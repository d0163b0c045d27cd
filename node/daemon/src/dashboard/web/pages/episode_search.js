// Reads a job's episodes from the newest step backwards, and keeps only the groups that match.

import { get } from "../session.js";

/** A search pauses after the step with which it has found this many further groups. */
const GROUPS_AT_ONCE = 100;
/** The node returns no more steps at once. */
const STEPS_MAX = 64;

/**
 * `evaluated` is the step that an evaluation scored, and `version` replaces `step` among a node's own episodes. `job` is
 * the submission that the group belongs to, and `size` is that one's group size.
 * @typedef {{
 *   key: string, job: string, task: any, step: number | null, version: number | null, trains: boolean,
 *   evaluated: number | null, size: number | null, list: any[], low: number, high: number, mean: number, started: number,
 * }} Group
 * @typedef {{ newest: number, oldest: number, untrained: boolean }} Scope  the steps to read, and whether the rest follows
 * @typedef {Map<string, [number, number]>} Ranges  the lowest and the highest reward of each task set, as far as it was read
 * @typedef {{ ranges: Ranges, matches: (group: Group) => boolean, usesRanges: boolean, text: string }} Filter
 *   `text` is what the node looks for in the messages
 */

export class Search {
  /** @type {Group[]} */
  groups = [];
  /** The numbers of episodes that were read, and of those that no node gave. */
  read = 0;
  missing = 0;
  /** The number of steps of which no node has a record. */
  unknownSteps = 0;
  /** @type {Set<string>} */
  unreachable = new Set();
  /** @type {string | undefined} */
  failed;
  own = false;
  busy = false;
  cancelled = false;

  /** @param {any} job @param {Scope} scope @param {Filter} filter @param {() => void} changed */
  constructor(job, scope, filter, changed) {
    this.path = `data/episodes?${new URLSearchParams({ model: job.model, ...(filter.text && { text: filter.text }) })}`;
    /** @type {string[]} */
    this.submissions = [...job.submissions];
    /** What is left to read. */
    this.left = { ...scope };
    this.filter = filter;
    this.changed = changed;
    this.address = location.hash;
  }

  get isComplete() {
    return this.own || (this.left.newest < this.left.oldest && !this.left.untrained);
  }

  get #isWanted() {
    return !this.cancelled && this.address === location.hash;
  }

  /** While a set has shown only one reward, its groups are at the lowest and at the highest, and older steps may decide. */
  get #certain() {
    const { ranges, usesRanges } = this.filter;
    return this.groups.filter((group) => !usesRanges || new Set(ranges.get(group.task.set)).size > 1).length;
  }

  /** Goes on until it has found further groups, or has read everything. */
  async more() {
    const wanted = this.#certain + GROUPS_AT_ONCE;
    this.busy = true;
    this.failed = undefined;
    try {
      // The first step comes alone, so that it appears soon even if its episodes are long.
      for (let count = 1; this.#isWanted && !this.isComplete && this.#certain < wanted; count *= 4) {
        const steps = Math.min(count, STEPS_MAX, this.left.newest - this.left.oldest + 1);
        await (steps > 0 ? this.#readSteps(steps) : this.#readUntrained());
      }
    } catch (error) {
      this.failed = /** @type {Error} */ (error).message;
    }
    this.busy = false;
    this.changed();
  }

  /** @param {number} count */
  async #readSteps(count) {
    const { batches } = await this.#page(`&job=${this.submissions[0]}&step=${this.left.newest}&count=${count}`);
    if (!batches.length && !this.own) this.unknownSteps += 1;
    this.left.newest -= batches.length || 1;
    this.#add(batches);
  }

  /** These come in the order of their ids, so their groups are whole only after the last page. */
  async #readUntrained() {
    const batches = [];
    for (const job of this.submissions) {
      let after = null;
      do {
        const page = await this.#page(`&job=${job}${after ? `&after=${after}` : ""}`);
        batches.push(...page.batches);
        after = page.next;
      } while (after && this.#isWanted);
      // A node's own episodes come at once for all submissions.
      if (this.own || !this.#isWanted) break;
    }
    this.left.untrained = false;
    this.#add(batches);
  }

  /** @param {string} query @returns {Promise<{ batches: any[], next: string | null }>} */
  async #page(query) {
    this.changed();
    const page = await get(this.path + query);
    this.own = page.own;
    this.missing += page.missing;
    for (const node of page.unreachable) this.unreachable.add(node);
    const withText = new Set(page.with_text);
    for (const episode of page.batches.flatMap((/** @type {any} */ batch) => batch.episodes)) {
      episode.hasText = withText.has(episode.id);
      this.read += 1;
    }
    return page;
  }

  /** @param {any[]} batches */
  #add(batches) {
    const { ranges, matches } = this.filter;
    const groups = grouped(batches);
    for (const group of groups.filter((group) => group.low <= group.high)) {
      const [low, high] = ranges.get(group.task.set) ?? [Infinity, -Infinity];
      ranges.set(group.task.set, [Math.min(low, group.low), Math.max(high, group.high)]);
    }
    // A group that was at the end of a range may be inside it now.
    this.groups = this.groups.concat(groups).filter(matches);
  }
}

/** The newest group comes first. @param {any[]} batches @returns {Group[]} */
function grouped(batches) {
  /** @type {Map<string, Pick<Group, "job" | "step" | "version" | "size" | "list">>} */
  const members = new Map();
  for (const { job, group_size: size, step, version, episodes } of batches) {
    for (const episode of episodes) {
      const key = `${job} ${step ?? version} ${episode.group_key}`;
      if (!members.has(key)) members.set(key, { job, step, version, size, list: [] });
      members.get(key)?.list.push(episode);
    }
  }
  const groups = [...members].map(([key, { list, ...batch }]) => {
    const rewards = list.flatMap((episode) => episode.reward ?? []);
    return {
      key,
      ...batch,
      task: list[0].task,
      trains: list[0].purpose === "train",
      evaluated: list[0].evaluated,
      list: list.sort((a, b) => a.reward - b.reward || a.started - b.started),
      low: Math.min(...rewards),
      high: Math.max(...rewards),
      mean: rewards.reduce((sum, reward) => sum + reward, 0) / rewards.length,
      started: Math.max(...list.map((episode) => episode.started)),
    };
  });
  return groups.sort((a, b) => (b.step ?? 0) - (a.step ?? 0) || b.started - a.started);
}
