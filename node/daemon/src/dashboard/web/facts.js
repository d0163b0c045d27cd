// What follows from the node's answers, in words. No element here: tests and the terminal's wording hold these alone.

import { clock, count, span } from "./format.js";

/**
 * @typedef {{ title: string | null, reason: string, details: string[], since: number, remedy: string | null }} Wait
 * @typedef {{ tone: "good" | "calm" | "look", text: string, why?: string }} Verdict
 */

/** A sentence's first letter is large, and it ends. @param {string} text */
export function sentence(text) {
  const whole = text.charAt(0).toUpperCase() + text.slice(1);
  return /[.!?]$/.test(whole) ? whole : `${whole}.`;
}

/** The job's progress in words. @param {any} job @param {number | null | undefined} left milliseconds until its end */
export function progress(job, left) {
  if (job.failure) return `failed, because ${job.failure}`;
  if (job.of === 0) return job.end ?? "in progress";
  if (job.end) return `${job.end} after ${count(job.steps, "step")}`;
  if (job.of === undefined || job.of === null) return "its leader does not report its progress";
  const rest = typeof left === "number" ? `, about ${span(left)} left` : "";
  return `step ${job.steps} of ${job.of}${rest}`;
}

/**
 * Whether the reward of a set rose, as far as its interval allows to say so.
 * @param {string} set @param {any} job @param {any[]} steps of the job
 * @returns {Verdict}
 */
export function learns(set, job, steps) {
  const evaluations = (job.evaluations ?? []).slice(-job.comparable_evaluations);
  const losses = evaluations.flatMap((/** @type {any} */ e) => e.scores[set]?.loss ?? []);
  if (losses.length) return falls(set, "held-out loss", losses);
  const scores = evaluations.map((/** @type {any} */ e) => e.scores[set]).filter((/** @type {any} */ s) => s?.samples);
  if (scores.length >= 2) {
    const [first, last] = [scores[0], scores[scores.length - 1]];
    const verdict = compare(set, "held-out reward", first.mean, last.mean, Math.hypot(first.ci95, last.ci95));
    const ends = unusualEnds(last.episode_stats);
    return ends ? { ...verdict, why: `${verdict.why}; ${ends}` } : verdict;
  }
  const rewards = steps.map((step) => step.metrics?.reward?.[set]).filter((reward) => typeof reward === "number");
  if (rewards.length < 10) {
    return { tone: "calm", text: `${set}: too few steps`, why: `${count(rewards.length, "step")} so far; a trend needs at least 10` };
  }
  const part = Math.max(5, Math.floor(rewards.length / 5));
  const [first, last] = [mean(rewards.slice(0, part)), mean(rewards.slice(-part))];
  return compare(set, "reward in training", first.mean, last.mean, Math.hypot(first.half, last.half));
}

/** Whether a figure that training lowers has fallen. @param {string} set @param {string} what @param {number[]} values @returns {Verdict} */
export function falls(set, what, values) {
  const [first, last] = [values[0], values[values.length - 1]];
  if (values.length < 2) return { tone: "calm", text: `${set}: the ${what} was measured once`, why: first.toFixed(3) };
  const why = `${first.toFixed(3)} → ${last.toFixed(3)}`;
  return last < first
    ? { tone: "good", text: `${set}: the ${what} is falling`, why }
    : { tone: "look", text: `${set}: the ${what} is not falling`, why };
}

/** @param {string} set @param {string} what @param {number} from @param {number} to @param {number} half @returns {Verdict} */
function compare(set, what, from, to, half) {
  const change = to - from;
  const why = `${what} ${from.toFixed(2)} → ${to.toFixed(2)}, give or take ${half.toFixed(2)}`;
  if (change > half) return { tone: "good", text: `${set}: the reward is rising`, why };
  if (change < -half) return { tone: "look", text: `${set}: the reward is falling`, why };
  return { tone: "calm", text: `${set}: no clear change yet`, why };
}

/** Mean, and half of its 95 % interval by the spread of the values. @param {number[]} values */
export function mean(values) {
  const mean = values.reduce((sum, value) => sum + value, 0) / values.length;
  const spread = values.reduce((sum, value) => sum + (value - mean) ** 2, 0) / Math.max(1, values.length - 1);
  return { mean, half: 1.96 * Math.sqrt(spread / values.length) };
}

/** Mean time of each phase of the last steps, with the longest in words. @param {any[]} steps */
export function phases(steps) {
  const last = steps.slice(-10).map((step) => step.metrics ?? {});
  const of = (/** @type {string} */ key) => (last.length ? mean(last.map((m) => m[key] ?? 0)).mean : 0);
  const times = { collect: of("collect_ms"), train: of("train_ms"), replicate: of("replicate_ms") };
  const whole = times.collect + times.train + times.replicate;
  const share = (/** @type {number} */ time) => `${Math.round((100 * time) / (whole || 1))} %`;
  const help = {
    collect: `Collecting episodes takes ${share(times.collect)} of a step: more clients or slots make it shorter.`,
    train: `Training takes ${share(times.train)} of a step: a faster server makes it shorter.`,
    replicate: `Replicating weights takes ${share(times.replicate)} of a step: a faster link between servers shortens it.`,
  };
  const longest = /** @type {"collect" | "train" | "replicate"} */ (
    Object.entries(times).sort((a, b) => b[1] - a[1])[0][0]
  );
  return { times, whole, words: whole ? help[longest] : "" };
}

/** What deserves a look in a job's steps. @param {any[]} steps @returns {string[]} */
export function alarms(steps) {
  const found = [];
  const loud = steps.filter((step) => step.metrics?.mismatch_alarm);
  if (loud.length) {
    const last = loud[loud.length - 1];
    found.push(
      `${count(loud.length, "step")} raised the mismatch KL alarm, the last at ${clock(last.at)}: the trained policy is diverging from the policy that sampled the episodes. A lower learning rate helps.`,
    );
  }
  const idle = steps.filter((step) => step.metrics?.trained_tokens === 0);
  if (idle.length * 10 >= steps.length && idle.length) {
    found.push(
      `${idle.length} of ${count(steps.length, "step")} trained nothing. A model learns from tasks on which some episodes do better than others.`,
    );
  }
  return found;
}

/** Leaders' terms, from the steps committed under each, the newest first. @param {any[]} steps */
export function terms(steps) {
  /** @type {{ term: number, from: number, to: number, steps: number, first: any }[]} */
  const found = [];
  for (const step of steps) {
    const last = found[found.length - 1];
    if (last?.term === step.term) {
      last.to = step.at;
      last.steps += 1;
    } else {
      found.push({ term: step.term, from: step.at, to: step.at, steps: 1, first: step });
    }
  }
  return found.reverse();
}

/**
 * Nodes that others do not reach, the least reached first. `views` has what each node says that was asked.
 * @param {{ by: string, unreached: { peer: string, address: string, error: string, at: number, since: number }[], error: string | null }[]} views
 */
export function apart(views) {
  /** @type {Map<string, { peer: string, by: Set<string>, errors: Set<string>, at: number, since: number }>} */
  const found = new Map();
  for (const { by, unreached } of views) {
    for (const { peer, error, at, since } of unreached) {
      const known = found.get(peer) ?? { peer, by: new Set(), errors: new Set(), at, since };
      known.by.add(by);
      known.errors.add(error);
      known.at = Math.max(known.at, at);
      known.since = Math.min(known.since, since);
      found.set(peer, known);
    }
  }
  const said = views.filter((view) => !view.error).map((view) => view.by);
  const all = [...found.values()].map((one) => {
    const others = said.filter((by) => by !== one.peer).length;
    return { ...one, by: [...one.by], errors: [...one.errors], isAlone: others > 1 && one.by.size === others };
  });
  return all.sort((a, b) => b.by.length - a.by.length);
}

/** When an evaluation took place. @param {number} step */
export function evaluatedWhen(step) {
  return step ? `after step ${step}` : "at the start";
}

/** What the episodes with each unusual end did. @type {Record<string, string>} */
export const ENDS = {
  max_turns: "reached the turn limit",
  max_tokens: "reached the token limit",
  context: "overflowed the context",
  prompt_too_long: "had an overlong first prompt",
  timeout: "timed out",
  error: "failed with an agent error",
};

/** The number of episodes with those that failed and were retried. @param {any} stats */
export function runs(stats) {
  return Math.max(stats.episodes, Object.values(stats.ends).reduce((sum, episodes) => sum + episodes, 0));
}

/** The limits, errors and missing rewards that stand beside a score; empty if there are none. @param {any} stats */
export function unusualEnds(stats) {
  if (!stats) return "";
  // An overlong first prompt gets no score either, and has a clause of its own.
  const unscored = Math.max(0, stats.unscored - (stats.ends.prompt_too_long ?? 0));
  const all = [...Object.entries(ENDS).map(([end, what]) => [stats.ends[end], what]), [unscored, "got no score"]];
  return all
    .filter(([episodes]) => episodes)
    .map(([episodes, what], i) => (i ? `${episodes} ${what}` : `${episodes} of ${count(runs(stats), "episode")} ${what}`))
    .join(", ");
}
