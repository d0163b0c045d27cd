'use strict';
// ---------------------------------------------------------------- the trace, read once
const source = document.getElementById('trace').textContent;
const T = source.startsWith('{') ? JSON.parse(source) : { scenario: 'no trace', about: '', seed: 0, virtual_s: 0, counts: {}, violations: [], nodes: [], events: [] };
/** @type {(id: string) => any} */
const $ = id => document.getElementById(id);
const NODES = T.nodes.map(n => n.name), N = NODES.length;
const nodeName = n => n === null || n === undefined ? 'nobody' : NODES[n] ?? `node ${n}`;
const short = id => id.slice(0, 8);
const count = n => (n ?? 0).toLocaleString('en');
const sec = t => t.toFixed(3);

// Violations are stepped through like events. They stand behind everything that happened at their time.
const events = T.events.map(([at, e]) => [at, e]);
// Versions and terms as Starling writes them: `42`, and `g1.42` in generation 1. The number has 28 bits that count, and generation and opener above.
const counted = v => v % 2 ** 28;
const num = v => v >= 2 ** 45 ? `g${Math.floor(v / 2 ** 45)}.${counted(v)}` : String(v);
for (const v of T.violations) {
  let i = events.length;
  while (i > 0 && events[i - 1][0] > v.at_s) i--;
  events.splice(i, 0, [v.at_s, { ...v, event: 'violation' }]);
}
const E = events.length;
const times = Float64Array.from(events, e => e[0]);
const END = Math.max(T.virtual_s || 0, E ? times[E - 1] : 0, 1e-3);

/** Number of entries of the sorted `list` that are <= x. */
function upper(list, x, of) {
  let lo = 0, hi = list.length;
  while (lo < hi) { const mid = (lo + hi) >> 1; if ((of ? of(list[mid]) : list[mid]) <= x) lo = mid + 1; else hi = mid; }
  return lo;
}

/** A value that changes with events: binary search instead of replaying the run for every step. */
class Track {
  constructor(first) { this.at = [-1]; this.values = [first]; }
  set(i, v) {
    const last = this.at.length - 1;
    if (this.values[last] === v) return;
    if (this.at[last] === i) this.values[last] = v; else { this.at.push(i); this.values.push(v); }
  }
  get(i) { return this.values[upper(this.at, i) - 1]; }
  get last() { return this.values[this.values.length - 1]; }
  /** Calls f(value, from, to) for every stretch of time that touches a..b. */
  each(a, b, f) {
    const when = k => k < this.at.length ? (this.at[k] < 0 ? 0 : times[this.at[k]]) : END;
    let k = Math.max(0, upper(this.at, a, i => i < 0 ? 0 : times[i]) - 1);
    for (; k < this.at.length && when(k) <= b; k++) f(this.values[k], when(k), when(k + 1));
  }
}

const MODELS = [];
const lanes = T.nodes.map(n => ({
  serves: n.role.some(r => r !== 'client'), client: n.role.includes('client'), roles: n.role.join(' + '),
  up: new Track(null), episodes: new Track(0), models: {}, events: [], commits: {}, acks: [], syncs: [], crashes: [], faults: [],
}));
function ofModel(lane, m) {
  if (!MODELS.includes(m)) MODELS.push(m);
  lane.models[m] ??= { lead: new Track(null), applied: new Track(null), served: new Track(null) };
  return lane.models[m];
}
const faults = [], rollouts = new Map(), kinds = new Map(), steps = {}, leaders = [];
let healed = null;
const rollout = id => {
  if (!rollouts.has(id)) rollouts.set(id, { id, sealed: -1, acked: -1, stored: [], deleted: [], rotted: [], marked: [], applied: [] });
  return rollouts.get(id);
};
// Faults that happen at once: what they leave behind (a node that is down, a wrong clock) is seen elsewhere or lasts to the heal.
const INSTANT = new Set(['crash', 'stop', 'release', 'mass_leave', 'join', 'disk_corrupt', 'clock_jump']);
const CUTS = new Set(['split', 'islands', 'bridge', 'flapping', 'isolate', 'one_way']);

{
  const running = lanes.map(() => new Set());
  const same = (a, b) => JSON.stringify(a) === JSON.stringify(b);
  for (let i = 0; i < E; i++) {
    const e = events[i][1], lane = lanes[e.node];
    kinds.set(e.event, (kinds.get(e.event) ?? 0) + 1);
    if (lane) lane.events.push(i);
    switch (e.event) {
      case 'started': lane.up.set(i, true); break;
      case 'crashed':
        lane.up.set(i, false); lane.crashes.push(i);
        running[e.node].clear(); lane.episodes.set(i, 0);
        for (const m of Object.values(lane.models)) {
          m.lead.set(i, null); m.served.set(i, null);
          if (e.disk_lost) m.applied.set(i, null);
        }
        break;
      case 'fault':
        if (e.begins) {
          faults.push({ kind: e.kind, groups: e.groups, from: times[i], to: INSTANT.has(e.kind) ? times[i] : END, at: i, end: INSTANT.has(e.kind) ? i : E, open: true });
        } else {
          // The oldest that runs, unless the event says whom it hit.
          const open = faults.filter(f => f.open && f.kind === e.kind);
          const f = open.find(f => e.groups.length && same(f.groups, e.groups)) ?? open[0];
          if (f) { f.open = false; if (!INSTANT.has(f.kind)) { f.to = times[i]; f.end = i; } }
        }
        break;
      case 'healed': healed = i; break;
      case 'leads': {
        const m = ofModel(lane, e.model);
        m.lead.set(i, e);
        if (e.is_self && !leaders.includes(e.node)) leaders.push(e.node);
        break;
      }
      case 'applied': {
        ofModel(lane, e.model).applied.set(i, e.version);
        lane.commits[e.model] ??= [];
        lane.commits[e.model].push(i);
        steps[e.model] ??= { newest: 0, at: [], versions: [] };
        const done = steps[e.model];
        if (e.version > done.newest) { done.newest = e.version; done.at.push(times[i]); done.versions.push(counted(e.version)); }
        for (const id of e.consumed) rollout(id).applied.push(i);
        break;
      }
      case 'served': ofModel(lane, e.model).served.set(i, e.version); break;
      case 'stored': rollout(e.rollout).stored.push(i); break;
      case 'synced': lane.syncs.push(i); break;
      case 'deleted': rollout(e.rollout).deleted.push(i); break;
      case 'rotted': rollout(e.rollout).rotted.push(i); break;
      case 'marked_consumed': rollout(e.rollout).marked.push(i); break;
      case 'granted': running[e.node].add(e.episode); lane.episodes.set(i, running[e.node].size); break;
      case 'released': running[e.node].delete(e.episode); lane.episodes.set(i, running[e.node].size); break;
      case 'sealed': rollout(e.rollout).sealed = i; break;
      case 'acknowledged': { const r = rollout(e.rollout); if (r.acked < 0) r.acked = i; lane.acks.push(i); break; }
    }
  }
}
MODELS.sort();

/** Longer times without a step are marked: from 5 s on, and more where steps are slow anyway. */
const LONG = (() => {
  const all = Object.values(steps).flatMap(s => s.at.slice(1).map((t, k) => t - s.at[k])).sort((a, b) => a - b);
  return Math.max(5, 4 * (all[all.length >> 1] ?? 0));
})();
/** Long times without a step of a model, up to the end of the run too. */
const gapsOf = m => {
  const at = steps[m]?.at ?? [];
  return at.map((t, k) => ({ from: t, to: at[k + 1] ?? END })).filter(g => g.to - g.from >= LONG)
    .map(g => ({ ...g, text: `${(g.to - g.from).toFixed(0)} s without a step` }));
};
/** When the last fault was over; null in a run without faults. */
const FAULTS_OVER = T.recovered?.faults_over_s ?? (healed !== null && faults.length ? times[healed] : null);

/** Which side of a fault a node is on: a letter for the side of a cut, null where it is not hit. */
function sideOf(f, n) {
  const g = f.groups.findIndex(g => g.includes(n));
  if (f.kind === 'bridge' && g < 0) return { text: 'bridge (both)', look: -1 };
  if (g < 0) return null;
  if (f.kind === 'isolate') return { text: 'isolate', look: 4 };
  if (f.kind === 'one_way') return { text: g ? 'one_way: unheard' : 'one_way: mute', look: g ? -1 : 4 };
  if (CUTS.has(f.kind)) return { text: `${f.kind} ${String.fromCharCode(65 + g)}`, look: g % 4 };
  return { text: f.kind, look: null };
}
for (const f of faults) for (let n = 0; n < N; n++) {
  const side = sideOf(f, n);
  if (side) lanes[n].faults.push({ f, ...side });
}
const EPISODES_MAX = Math.max(1, ...lanes.map(l => l.episodes.values.reduce((a, b) => Math.max(a, b), 0)));

// ---------------------------------------------------------------- words
const list = nodes => nodes.length ? nodes.map(nodeName).join(', ') : 'nobody';
function words(e) {
  const who = nodeName(e.node), id = e.rollout && short(e.rollout);
  switch (e.event) {
    case 'started': return `${who} starts`;
    case 'crashed': return `${who} crashes${e.disk_lost ? ' and loses its disk' : e.power_loss ? ': power loss, unsynced writes are gone' : ''}`;
    case 'fault': {
      if (!e.begins) return `fault ends: ${e.kind}`;
      const sides = CUTS.has(e.kind) && e.kind !== 'isolate' ? e.groups.map((g, k) => e.kind === 'one_way' ? ['from ', 'to '][k] + list(g) : `${String.fromCharCode(65 + k)}: ${list(g)}`).join(e.kind === 'one_way' ? ' ' : ' | ') : e.groups.map(list).join(' | ');
      return `fault begins: ${e.kind} ${sides}`;
    }
    case 'healed': return 'the last phase begins: whoever is still down or cut off is back, and every server must get the newest version';
    case 'leads': return e.is_self ? `${who} leads ${e.model} in term ${num(e.term)}` : e.leader === null ? `${who} knows no leader of ${e.model} in term ${num(e.term)}` : `${who} believes that ${nodeName(e.leader)} leads ${e.model} in term ${num(e.term)}`;
    case 'voters': return `${who} knows the voters of ${e.model}: ${list(e.voters)}`;
    case 'applied': return `${who} applies version ${num(e.version)} of ${e.model} (term ${num(e.term)}): ${e.consumed.length} rollouts consumed, weights ${short(e.weights)} held by ${list(e.holders)}`;
    case 'decided': return `${who} knows of ${e.model}: ${[e.dropped && 'it was dropped', `jobs stopped: ${e.stopped}`, `deployers: ${list(e.deployers)}`, `shut out: ${list(e.shut_out)}`].filter(Boolean).join('; ')}`;
    case 'read': return `${who} gets rollout ${id} of another node from ${nodeName(e.from)}`;
    case 'entered': {
      const line = e.lineage.line;
      return line.generation ? `${who} enters generation ${line.generation} of ${e.model}, opened by ${short(line.opened_by)} after step ${line.steps}` : `${who} enters the group of ${e.model}`;
    }
    case 'set_aside': return `${who} keeps version ${num(e.version)} of ${e.model} from a branch that did not go on`;
    case 'unmarked': return `${who} no longer marks rollout ${id} as consumed`;
    case 'stored': return `${who} stores rollout ${id}`;
    case 'synced': return `${who} syncs its disk`;
    case 'deleted': return `${who} deletes rollout ${id}`;
    case 'rotted': return `bits flip in rollout ${id} on ${who}'s disk`;
    case 'marked_consumed': return `${who} marks rollout ${id} as consumed by version ${num(e.version)}`;
    case 'granted': return `${who} is granted episode ${short(e.episode)} of ${e.model} in term ${num(e.term)}`;
    case 'released': return `${who} gives up episode ${short(e.episode)}`;
    case 'sealed': return `${who} seals rollout ${id} of ${e.model}${e.forged ? ', FORGED' : ''}; oldest version ${num(e.oldest)}`;
    case 'acknowledged': return `${who} is told that rollout ${id} is safe: held by ${list(e.holders)} (${e.promised} promised)`;
    case 'served': return `${who}'s engine takes version ${num(e.version)} of ${e.model}, weights ${short(e.weights)}`;
    case 'trained': return `${who} trained on ${count(e.tokens)} tokens; of strangers', ${count(e.passed)} passed and ${count(e.refused)} were refused`;
    case 'trained_on_foreign': return `${who} trained ${e.model} on ${e.tokens} tokens of another model`;
    case 'asked_uncheckable': return `${who} was asked for a completion that cannot be checked`;
    case 'summed': return `${who} added up the gradient of ${count(e.tokens)} tokens in a shared step`;
    case 'asked_for_parts': return `${who}, a stranger, was asked for parts of a gradient`;
    case 'gauge': return `${who}: ${e.gauge} ${count(e.value)} of at most ${count(e.limit)}`;
    case 'waits': return `${who} has waited for ${(e.since.secs + e.since.nanos / 1e9).toFixed(1)} s: ${e.reason ?? 'it gives no reason'}`;
    case 'violation': return `VIOLATION of ${e.invariant}: ${e.conflict}`;
    default: return JSON.stringify(e);
  }
}

