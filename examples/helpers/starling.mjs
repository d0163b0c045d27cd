// Starling's side of an agent, in one file that needs nothing but Node.js 18. Copy it beside your agent.
//
//     import { run } from './starling.mjs';
//
//     await run(async (episode) => {
//       const answer = await episode.chat([{ role: 'user', content: episode.task.question }]);
//       return answer.content === episode.task.answer ? 1 : 0;
//     });
//
// The program then runs an episode as a process of its own or many as a worker, whichever the node asks for. What the function
// returns is what docs/training/agents.md calls a reward: a number, an array with one for each turn, or an object with one for each agent;
// or { reward, metrics, end, mask }. An exception after a completion counts against the model, unless it is `Unavailable`,
// which blames the environment. What it prints by `console` is kept with the episode.
//
// OpenAI's and Anthropic's SDKs, and coding agents like Claude Code, find the episode's model in their environment.
import { randomUUID } from 'node:crypto';
import { createInterface } from 'node:readline';

const TRIES = 4;

/**
 * @typedef {{ role: string, content?: any, [field: string]: any }} Message as OpenAI has them
 * @typedef {(episode: Episode) => any} Solve returns the reward, or `{ reward, metrics, end, mask }`
 * @typedef {{ task: any, base_url: string, api_key: string, model: string, seed?: number, set?: string, purpose?: string,
 *   environment_seed?: number }} Start
 */

/** What the episode works with is away: a simulator, a website, a database. */
export class Unavailable extends Error {
  name = 'Unavailable';
}

/** The model's API refused a request; `status` is HTTP's, `code` is one such as 'episode_max_turns', and the text names the field. */
export class ModelError extends Error {
  name = 'ModelError';
  /**
   * @param {number} status
   * @param {string} text
   */
  constructor(status, text) {
    super(`${status}: ${text}`);
    this.status = status;
    try {
      /** @type {string | undefined} */
      this.code = JSON.parse(text).error.code;
    } catch {
      // A proxy's error page has no code.
    }
  }
}

/**
 * A task, and the way to the model. `base_url`, `api_key` and `model` are what any OpenAI SDK takes; Anthropic's take
 * `anthropic_base_url`. The episodes of a group share `environment_seed`, whereas each has its own `seed`.
 */
export class Episode {
  /** @param {Start} start */
  constructor({ task, base_url, api_key, model, seed = 0, set = '', purpose = 'train', environment_seed }) {
    this.task = task;
    this.base_url = base_url;
    this.api_key = api_key;
    this.model = model;
    this.seed = seed;
    this.set = set;
    this.purpose = purpose;
    this.environment_seed = environment_seed;
  }

  get anthropic_base_url() {
    return this.base_url.replace(/\/v1$/, '');
  }

  /**
   * The same episode for an agent of this name, which may have a reward of its own.
   * @param {string} name
   */
  agent(name) {
    return new Episode({ ...this, api_key: `${this.api_key.split('/')[0]}/${name}` });
  }

  /**
   * One chat completion. Returns the answer's message; append it to `messages` as it is, so that the next call continues its tokens.
   * `fields` are the request's other ones, such as `tools`. Sampling is best left to the job.
   * The message's `finish_reason` is 'stop', 'tool_calls', or 'length' if the completion was truncated. It is not enumerable, so it
   * is not sent back with the message.
   * @param {Message[]} messages
   * @param {Record<string, any>} fields
   * @returns {Promise<Message>}
   */
  async chat(messages, fields = {}) {
    const answer = await post(`${this.base_url}/chat/completions`, {
      method: 'POST',
      headers: {
        authorization: `Bearer ${this.api_key}`,
        'content-type': 'application/json',
        // A repetition gets the first one's answer.
        'idempotency-key': randomUUID(),
      },
      body: JSON.stringify({ model: this.model, messages, ...fields }),
    });
    const [{ message, finish_reason }] = answer.choices;
    return Object.defineProperty(message, 'finish_reason', { value: finish_reason });
  }
}

/**
 * @param {string} url
 * @param {RequestInit} request
 */
async function post(url, request) {
  for (let tried = 1; ; tried++) {
    let pause = 250 * 2 ** tried;
    try {
      const answer = await fetch(url, request);
      if (answer.ok) return await answer.json();
      const text = await answer.text();
      const passes = answer.status >= 500 || answer.status === 408 || answer.status === 429;
      if (tried === TRIES || !passes) throw new ModelError(answer.status, text);
      pause = 1000 * Number(answer.headers.get('retry-after')) || pause;
    } catch (error) {
      if (tried === TRIES || error instanceof ModelError) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

/**
 * The result line of one episode, without its id.
 * @param {Solve} solve
 * @param {Episode} episode
 */
async function result(solve, episode) {
  try {
    const returned = await solve(episode);
    if (returned?.reward === undefined) return { reward: returned };
    const { reward, metrics, end, mask } = returned;
    return { reward, metrics, end, mask };
  } catch (error) {
    console.error(error);
    const fault = error instanceof Unavailable ? { fault: 'environment' } : {};
    return { error: String(error), ...fault };
  }
}

/**
 * What SDKs and coding agents look for. A process has it from the node; a worker lives longer than an episode.
 * @param {Episode} episode
 * @param {NodeJS.ProcessEnv} given
 */
function environment(episode, given) {
  const { base_url, anthropic_base_url, api_key, model } = episode;
  /** @type {Record<string, string>} */
  const env = {};
  // Where --agent-env gives a way to one of the APIs, it leads to another service.
  const isFree = (/** @type {string[]} */ ...names) => !names.some((name) => name in given);
  if (isFree('OPENAI_BASE_URL', 'OPENAI_API_KEY')) {
    Object.assign(env, { OPENAI_BASE_URL: base_url, OPENAI_API_KEY: api_key });
  }
  if (isFree('ANTHROPIC_BASE_URL', 'ANTHROPIC_API_KEY', 'ANTHROPIC_AUTH_TOKEN', 'CLAUDE_CODE_OAUTH_TOKEN')) {
    Object.assign(env, { ANTHROPIC_BASE_URL: anthropic_base_url, ANTHROPIC_API_KEY: api_key });
    for (const which of ['', 'DEFAULT_FABLE_', 'DEFAULT_OPUS_', 'DEFAULT_SONNET_', 'DEFAULT_HAIKU_']) {
      env[`ANTHROPIC_${which}MODEL`] = model;
    }
  }
  return Object.fromEntries(Object.entries(env).filter(([name]) => !(name in given)));
}

/**
 * Runs the episodes that the node sends, and returns after the last one.
 * @param {Solve} solve
 */
export async function run(solve) {
  // Results alone go to standard output.
  console.log = console.info = console.debug = console.error;
  const tell = (/** @type {object} */ line) => process.stdout.write(`${JSON.stringify(line)}\n`);
  const { env } = process;
  const given = { ...env };
  for await (const line of createInterface({ input: process.stdin })) {
    if (env.STARLING_MODEL !== undefined) {
      const episode = new Episode({
        task: JSON.parse(line),
        base_url: String(env.OPENAI_BASE_URL).replace(/\/$/, ''),
        api_key: String(env.OPENAI_API_KEY),
        model: env.STARLING_MODEL,
        seed: Number(env.STARLING_SEED ?? 0),
        set: env.STARLING_SET,
        purpose: env.STARLING_PURPOSE,
        environment_seed: env.STARLING_ENVIRONMENT_SEED ? Number(env.STARLING_ENVIRONMENT_SEED) : undefined,
      });
      tell(await result(solve, episode));
      return;
    }
    const start = JSON.parse(line);
    const episode = new Episode(start);
    Object.assign(env, environment(episode, given));
    tell({ episode: start.episode, ...(await result(solve, episode)) });
  }
}
