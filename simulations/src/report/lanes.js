// ---------------------------------------------------------------- painting
const H = N <= 8 ? 46 : N <= 20 ? 38 : 28, FONT = '10.5px system-ui, "DejaVu Sans", sans-serif';
let width = 0, height = 0;
function size(canvas, w, h) {
  const r = devicePixelRatio;
  if (canvas.width !== Math.round(w * r) || canvas.height !== Math.round(h * r)) {
    canvas.width = Math.round(w * r); canvas.height = Math.round(h * r); canvas.style.width = w + 'px'; canvas.style.height = h + 'px';
  }
  const g = canvas.getContext('2d');
  g.setTransform(r, 0, 0, r, 0, 0); g.clearRect(0, 0, w, h); g.font = FONT; g.textBaseline = 'middle';
  return g;
}
const X = t => (t - view.a) / (view.b - view.a) * width;
const timeAt = x => view.a + x / width * (view.b - view.a);
function span(from, to) { const a = Math.max(-2, X(from)), b = Math.min(width + 2, X(to)); return b > a ? [a, b - a] : null; }

function paint() {
  frame = 0;
  if (width !== $('stage').clientWidth || dirty.size) {
    width = $('stage').clientWidth; height = Math.min($('lanes').clientHeight, N * H); dirty.base = true; dirty.size = false;
  }
  if (dirty.base) paintLanes();
  paintOver(); paintRuler();
  if (dirty.cells) cells();
  if (dirty.list) around();
  if (stepLine) stepLine();
  dirty = { base: false, cells: false, list: false };
}

function label(g, text, x, y, colour, room) {
  const w = g.measureText(text).width + 6;
  if (w > room) return 0;
  g.globalAlpha = .88; g.fillStyle = css.panel; g.beginPath(); g.roundRect(x, y - 6.5, w, 13, 3); g.fill();
  g.globalAlpha = 1; g.fillStyle = colour; g.fillText(text, x + 3, y + .5);
  return w;
}

function paintLanes() {
  const g = size($('base'), width, height), top = $('lanes').scrollTop, s = H / 46;
  for (let n = Math.floor(top / H); n < N && n * H - top < height; n++) {
    const y = n * H - top, lane = lanes[n], m = lane.models[model];
    g.save(); g.beginPath(); g.rect(0, y, width, H - 1); g.clip();
    if (only.size && !only.has(n)) g.globalAlpha = .35;
    const dim = g.globalAlpha;
    if (n % 2) { g.fillStyle = css.stripe; g.fillRect(0, y, width, H - 1); }
    // Cuts fill the lane; what ails the node itself is a band below.
    const labels = [];
    for (const { f, text, look } of lane.faults) {
      const at = span(f.from, Math.max(f.to, f.from));
      if (INSTANT.has(f.kind)) {
        const x = X(f.from);
        if (x > -5 && x < width + 5 && !['crash', 'stop', 'mass_leave', 'join'].includes(f.kind)) labels.push([x, 60, text, 1]);
        continue;
      }
      if (!at) continue;
      if (look === null) { g.fillStyle = SIDES[4]; g.globalAlpha = dim * .75; g.fillRect(at[0], y + H - 5, at[1], 4); labels.push([...at, text, 1]); }
      else if (look >= 0) {
        g.fillStyle = SIDES[look]; g.globalAlpha = dim * css.tint; g.fillRect(at[0], y, at[1], H - 1);
        g.globalAlpha = dim * .38; g.fillStyle = hatch(g, look, SIDES[look]); g.fillRect(at[0], y, at[1], H - 1);
        labels.push([...at, text, 0]);
      } else labels.push([...at, text, 0]);
      g.globalAlpha = dim;
    }
    const mid = y + 22 * s;
    // Up or down, and who leads: the bar has the colour of the node that this one believes in.
    lane.up.each(view.a, view.b, (up, from, to) => {
      const at = span(from, to); if (!at) return;
      if (!up) {
        g.globalAlpha = dim * .55; g.fillStyle = css.down; g.fillRect(at[0], y + 2, at[1], H - 5); g.globalAlpha = dim;
        labels.push([...at, up === null ? 'not started' : 'down', 2]);
      } else if (!lane.serves || !m) { g.fillStyle = css.up; g.fillRect(at[0], mid - 1, at[1], 2); }
    });
    m?.lead.each(view.a, view.b, (lead, from, to) => {
      const at = span(from, to); if (!at || !lead) return;
      if (lead.leader === null && !lead.is_self) {
        g.strokeStyle = css.soft; g.setLineDash([3, 3]); g.lineWidth = 1.5; g.beginPath(); g.moveTo(at[0], mid); g.lineTo(at[0] + at[1], mid); g.stroke(); g.setLineDash([]);
        return;
      }
      const half = (lead.is_self ? 7 : 2.5) * Math.max(.8, s);
      g.fillStyle = leaderColour(lead.is_self ? n : lead.leader);
      g.fillRect(at[0], mid - half, Math.max(1, at[1]), 2 * half);
      const text = `leads, term ${num(lead.term)}`, few = `t${num(lead.term)}`;
      if (lead.is_self) {
        const t = g.measureText(text).width + 8 < at[1] ? text : g.measureText(few).width + 6 < at[1] ? few : '';
        g.fillStyle = '#fff'; g.strokeStyle = 'rgba(0,0,0,.55)'; g.lineWidth = 2.5; g.lineJoin = 'round';
        g.strokeText(t, Math.max(0, at[0]) + 4, mid + .5); g.fillText(t, Math.max(0, at[0]) + 4, mid + .5);
      }
    });
    if (lane.client) {
      const base = y + (lane.serves ? 40 : 31) * s, h = 18 * s;
      g.fillStyle = css.up; g.globalAlpha = dim * .45;
      lane.episodes.each(view.a, view.b, (v, from, to) => { const at = v && span(from, to); if (at) g.fillRect(at[0], base - h * v / EPISODES_MAX, Math.max(.6, at[1]), h * v / EPISODES_MAX); });
      g.globalAlpha = dim;
    }
    if (!hidden.has('applied')) {
      // A version's number stands beside its mark where there is room up to the next one.
      let before = null;
      const tell = room => { if (H > 30 && before && before.w + 9 < room - before.x) { g.strokeStyle = css.panel; g.lineWidth = 3; g.strokeText(before.v, before.x + 4, y + 7.5 * s); g.fillStyle = css.soft; g.fillText(before.v, before.x + 4, y + 7.5 * s); } };
      marks(lane.commits[model] ?? [], (x, i) => {
        const v = 'v' + num(events[i][1].version);
        tell(x);
        g.fillStyle = css.commit; g.fillRect(x - .75, y + 3 * s, 1.5, 9 * s);
        before = { v, x, w: g.measureText(v).width };
      });
      tell(width);
    }
    if (!hidden.has('acknowledged')) {
      g.fillStyle = css.ack;
      marks(lane.acks, x => { g.beginPath(); g.arc(x, y + 38 * s, 2.1, 0, 7); g.fill(); });
    }
    for (const i of lane.crashes) {
      const x = X(times[i]); if (x < -6 || x > width + 6) continue;
      g.strokeStyle = css.text; g.lineWidth = 1.8; g.beginPath(); g.moveTo(x - 4, mid - 4); g.lineTo(x + 4, mid + 4); g.moveTo(x + 4, mid - 4); g.lineTo(x - 4, mid + 4); g.stroke();
    }
    const waits = hidden.has('waits') ? [] : lane.events;
    if (waits.length) marks(waits, (x, i) => {
      if (events[i][1].event === 'waits' && events[i][1].since.secs >= 2) { g.fillStyle = css.soft; g.fillRect(x - 2, mid + 9 * s, 4, 1.5); }
      if (events[i][1].event === 'rotted') { g.strokeStyle = css.bad; g.lineWidth = 1.6; g.strokeRect(x - 2.5, mid + 6 * s, 5, 5); }
    }, true);
    if (chosen) paintHold(g, n, y, s);
    const free = [-1, -1, -1];
    for (const [x, w, text, row] of labels.sort((a, b) => a[0] - b[0])) {
      // Low lanes have no room for it; the column beside them has.
      if (row < 2 && H < 34) continue;
      // Marks of steps lie above a server's bar, so cuts are named below it, where the node's own faults are.
      const place = row === 0 && lane.serves ? 1 : row, from = Math.max(2, x + 2);
      if (from < free[place]) continue;
      const used = label(g, text, from, place === 2 ? Math.min(mid, y + H - 22.5) : place ? y + H - 11 * Math.max(.8, s) : y + 8 * s, css.text, w - 4 + Math.min(0, x));
      if (used) free[place] = from + used + 2;
    }
    g.restore();
    g.fillStyle = css.line; g.fillRect(0, y + H - 1, width, 1);
  }
  for (const gap of gapsOf(model)) {
    const at = span(gap.from, gap.to); if (!at) continue;
    g.fillStyle = css.gap; g.globalAlpha = .1; g.fillRect(at[0], 0, at[1], height); g.globalAlpha = 1;
    for (const t of [gap.from, gap.to]) line(g, X(t), css.gap, height, [2, 3], 1);
  }
  if (FAULTS_OVER !== null) line(g, X(FAULTS_OVER), css.heal, height, [5, 3]);
  for (const v of T.violations) line(g, X(v.at_s), css.bad, height, [], 2);
}
function line(g, x, colour, h, dash = [], w = 1.5, top = 0) {
  if (x < -2 || x > width + 2) return;
  g.strokeStyle = colour; g.lineWidth = w; g.setLineDash(dash); g.beginPath(); g.moveTo(x, top); g.lineTo(x, h); g.stroke(); g.setLineDash([]);
}
/** At most one mark a pixel: what lies on the same one cannot be told apart. */
function marks(of, f, every) {
  let last = -9;
  for (let k = upper(of, view.a - 1e-9, i => times[i]); k < of.length; k++) {
    const x = X(times[of[k]]);
    if (x > width + 3) break;
    if (!every && x - last < 1) continue;
    last = x; f(x, of[k]);
  }
}

function paintHold(g, n, y, s) {
  const top = y + 31 * s, h = 9 * s;
  for (const hold of chosen.holds) {
    if (hold.node !== n) continue;
    const at = span(times[hold.from], hold.to < 0 ? END : times[hold.to]);
    if (!at) continue;
    g.fillStyle = css.hold; g.globalAlpha = .35; g.fillRect(at[0], top, Math.max(2, at[1]), h); g.globalAlpha = 1;
    if (hold.synced >= 0) { const on = span(times[hold.synced], hold.to < 0 ? END : times[hold.to]); if (on) g.fillRect(on[0], top, Math.max(2, on[1]), h); }
    g.strokeStyle = css.hold; g.lineWidth = 1; g.strokeRect(at[0] + .5, top + .5, Math.max(2, at[1] - 1), h - 1);
  }
  for (const p of chosen.points) {
    if (p.node !== n) continue;
    const x = X(times[p.i]); if (x < -8 || x > width + 8) continue;
    const c = top + h / 2;
    g.fillStyle = css.panel; g.strokeStyle = css.hold; g.lineWidth = 2; g.beginPath();
    if (p.look === 'circle') g.arc(x, c, 4.5, 0, 7);
    else if (p.look === 'diamond') { g.moveTo(x, c - 6); g.lineTo(x + 6, c); g.lineTo(x, c + 6); g.lineTo(x - 6, c); g.closePath(); }
    else { g.moveTo(x - 4, c - 4); g.lineTo(x + 4, c + 4); g.moveTo(x + 4, c - 4); g.lineTo(x - 4, c + 4); }
    g.fill(); g.stroke();
  }
}

function paintOver() {
  const g = size($('over'), width, height), x = X(cursor.t);
  line(g, x, css.cursor, height, [], 1.5);
  // The event at the cursor is ringed in its lane.
  const e = cursor.i >= 0 && events[cursor.i][1];
  if (e && e.node !== undefined && times[cursor.i] === cursor.t) {
    g.beginPath(); g.arc(x, e.node * H - $('lanes').scrollTop + H / 2, 6, 0, 7); g.strokeStyle = css.cursor; g.lineWidth = 2; g.stroke();
  }
}

const MAP = 30, ROW = 16, TICKS = 18;
/** Rows of faults, and one more for long times without a step if there are some. */
let faultRows = 1, gapRows = 0;
/** Rows for the faults' names: those that overlap in time stand below each other, five rows at most. */
function layFaults(g, to, w) {
  const free = [];
  const laid = faults.map(f => {
    const text = f.kind, x = to(f.from), need = Math.max(to(f.to) - x, g.measureText(text).width + 16) + 4;
    let row = free.findIndex(end => end <= x);
    const fits = row >= 0 || free.length < 5;
    if (row < 0) row = fits ? free.length : 4;
    free[row] = Math.max(free[row] ?? -1e9, x + (fits ? need : 6));
    return { f, row, text: fits ? text : '' };
  });
  return { laid, free };
}
function paintRuler() {
  const canvas = $('ruler');
  const h = MAP + 6 + (faultRows + gapRows) * ROW + TICKS, g = size(canvas, width, h);
  const whole = t => t / END * width;
  // The whole run: steps as a curve, faults as shades, and the part below as a box.
  g.fillStyle = css.stripe; g.fillRect(0, 0, width, MAP);
  for (const f of faults) if (CUTS.has(f.kind)) { g.fillStyle = SIDES[0]; g.globalAlpha = .25; g.fillRect(whole(f.from), 0, Math.max(1, whole(f.to) - whole(f.from)), MAP); g.globalAlpha = 1; }
    else { g.fillStyle = SIDES[4]; g.globalAlpha = .7; g.fillRect(whole(f.from), MAP - 3, Math.max(2, whole(f.to) - whole(f.from)), 3); g.globalAlpha = 1; }
  const done = steps[model];
  if (done) {
    g.strokeStyle = css.soft; g.lineWidth = 1.2; g.beginPath(); g.moveTo(0, MAP - 2);
    let y = MAP - 2;
    done.at.forEach((t, k) => { g.lineTo(whole(t), y); y = MAP - 2 - (MAP - 5) * done.versions[k] / counted(done.newest); g.lineTo(whole(t), y); });
    g.lineTo(width, y); g.stroke();
  }
  for (const gap of gapsOf(model)) { g.fillStyle = css.gap; g.fillRect(whole(gap.from), 0, Math.max(2, whole(gap.to) - whole(gap.from)), 3); }
  if (FAULTS_OVER !== null) line(g, whole(FAULTS_OVER), css.heal, MAP, [3, 2]);
  for (const v of T.violations) line(g, whole(v.at_s), css.bad, MAP, [], 2);
  line(g, whole(cursor.t), css.cursor, MAP);
  if (view.a > 0 || view.b < END) {
    g.fillStyle = css.text; g.globalAlpha = .12; g.fillRect(0, 0, whole(view.a), MAP); g.fillRect(whole(view.b), 0, width, MAP); g.globalAlpha = 1;
    g.strokeStyle = css.accent; g.lineWidth = 1.5; g.strokeRect(whole(view.a) + .5, .75, Math.max(3, whole(view.b) - whole(view.a)) - 1, MAP - 1.5);
  }
  // Faults by name.
  const { laid, free } = layFaults(g, X, width);
  for (const { f, row, text } of laid) {
    const y = MAP + 4 + Math.min(row, faultRows - 1) * ROW, c = y + 7;
    if (X(f.to) < -80 || X(f.from) > width) continue;
    if (INSTANT.has(f.kind)) {
      const x = X(f.from); g.fillStyle = SIDES[4]; g.beginPath(); g.moveTo(x, c - 5); g.lineTo(x + 5, c); g.lineTo(x, c + 5); g.lineTo(x - 5, c); g.fill();
      g.fillStyle = css.soft; if (x > -5) g.fillText(text, x + 7, c + .5);
      continue;
    }
    const at = span(f.from, f.to); if (!at) continue;
    const colour = CUTS.has(f.kind) ? SIDES[0] : SIDES[4];
    g.fillStyle = colour; g.globalAlpha = .3; g.fillRect(at[0], y, Math.max(2, at[1]), ROW - 3); g.globalAlpha = 1;
    g.fillRect(at[0], y, 2, ROW - 3); if (f.to < END) g.fillRect(at[0] + at[1] - 2, y, 2, ROW - 3);
    g.fillStyle = css.text; g.fillText(text, Math.max(0, at[0]) + 6, c + .5);
  }
  // Long times without a step, as brackets with their length.
  const under = MAP + 4 + faultRows * ROW, taken = [];
  for (const gap of gapRows ? gapsOf(model) : []) {
    const at = span(gap.from, gap.to); if (!at) continue;
    const [x, w] = at, c = under + 7, wide = g.measureText(gap.text).width + 8;
    g.strokeStyle = css.gap; g.lineWidth = 1.5; g.beginPath(); g.moveTo(x + .75, c - 4); g.lineTo(x + .75, c + 4); g.moveTo(x, c); g.lineTo(x + w, c); g.moveTo(x + w - .75, c - 4); g.lineTo(x + w - .75, c + 4); g.stroke();
    const left = Math.max(2, Math.min(width - wide - 2, x + (w - wide) / 2));
    if (taken.some(([from, to]) => left < to && left + wide > from)) continue;
    taken.push([left, left + wide]);
    label(g, gap.text, left, c, css.gap, wide + 9);
  }
  if (FAULTS_OVER !== null) {
    const x = X(FAULTS_OVER), text = 'faults over', w = g.measureText(text).width;
    line(g, x, css.heal, h, [5, 3], 1.5, MAP + 3);
    // No fault begins after it, so what is free there stays free.
    const left = x + w + 12 > width ? x - w - 10 : x + 5, row = [...Array(faultRows).keys()].find(r => (free[r] ?? -1) <= left);
    if (x >= 0 && x <= width && row !== undefined) label(g, text, left, MAP + 4 + row * ROW + 7, css.heal, 99);
  }
  // Seconds.
  const step = [.001, .002, .005, .01, .02, .05, .1, .2, .5, 1, 2, 5, 10, 20, 60, 120, 300, 600, 1200, 3600].find(s => s / (view.b - view.a) * width > 64) ?? 7200;
  for (let k = Math.ceil(view.a / step); k * step <= view.b; k++) {
    const x = X(k * step), text = (k * step).toFixed(step < .01 ? 3 : step < .1 ? 2 : step < 1 ? 1 : 0), w = g.measureText(text).width;
    g.fillStyle = css.line; g.fillRect(x, h - TICKS, 1, TICKS);
    if (x + w + 4 < width) { g.fillStyle = css.soft; g.fillText(text, x + 4, h - 8); }
  }
  for (const v of T.violations) {
    const x = X(v.at_s); if (x < -6 || x > width + 6) continue;
    g.fillStyle = css.bad; g.beginPath(); g.moveTo(x - 7, h - 12); g.lineTo(x + 7, h - 12); g.lineTo(x, h); g.fill();
  }
  line(g, X(cursor.t), css.cursor, h, [], 1.5, MAP + 3);
  const x = X(cursor.t);
  if (x >= 0 && x <= width) { g.save(); g.font = '600 ' + FONT; const t = sec(cursor.t), w = g.measureText(t).width + 8; const left = Math.min(width - w, Math.max(0, x - w / 2)); g.fillStyle = css.cursor; g.beginPath(); g.roundRect(left, h - 15, w, 14, 3); g.fill(); g.fillStyle = css.panel; g.fillText(t, left + 4, h - 7.5); g.restore(); }
}

