// @ts-check
/** The cluster view: a status summary, members, charts, leader history and timeline. */

import { Actions } from './admin.js';
import { consolePath, DATABASE, request } from './api.js';
import {
  bytes, clock, count, fill, h, icon, joinWithAnd, pluralize, milliseconds, rate, setText, seconds, tableHead, UNKNOWN,
} from './dom.js';

/** @typedef {import('./api.js').Cluster} Cluster */
/** @typedef {import('./api.js').TimelineEvent} TimelineEvent */

/** Minimum time that a transaction must hold the write lock before it is shown. */
const MIN_HELD_SECONDS = 1;

export class KnownClusterState {
  /** @param {import('./api.js').Live} live @param {import('./main.js').Me} me */
  constructor(live, me) {
    this.name = 'cluster';
    this.title = 'Cluster';
    this.headline = h('h1', { id: 'headline' }, 'Connecting to the cluster …');
    this.summary = h('p', { class: 'below', id: 'below' });
    this.scope = h('p', { class: 'below', id: 'scope', hidden: true },
      `The charts and members on this page cover only the database ${DATABASE}.`);
    this.announced = h('p', { class: 'visually-hidden', role: 'status', 'aria-live': 'polite' });
    this.alerts = h('ul', { class: 'alerts', 'aria-label': 'Alerts' });
    this.holder = h('p', { class: 'holder', id: 'holder', hidden: true });
    this.holderText = h('span');
    this.held = 0;
    this.leaders = new LeaderHistory();
    this.plots = {
      writes: new Plot('Writes', '/s', rate, ['writes']),
      reads: new Plot('Reads', '/s', rate, ['reads']),
      latency: new Plot('Write latency (p50)', '', milliseconds, ['p50', 'p99']),
    };
    this.actions = new Actions(me, live);
    this.members = new Members(this.actions);
    this.databases = new Databases();
    this.timeline = new Timeline();
    this.element = h('div', { class: 'view cluster' },
      h('section', { class: 'hero' }, this.headline, this.summary, this.scope, this.announced, this.alerts, this.holder),
      this.leaders.element,
      h('section', { class: 'plots', 'aria-label': 'Load' },
        Object.values(this.plots).map((plot) => plot.element)),
      h('div', { class: 'pair' },
        h('section', { class: 'panel wide', 'aria-labelledby': 'members' },
          h('div', { class: 'panel-head' }, h('h2', { id: 'members' }, 'Members'),
            this.actions.buttons),
          this.members.element, this.actions.note),
        h('section', { class: 'panel', 'aria-labelledby': 'timeline' },
          h('div', { class: 'panel-head' }, h('h2', { id: 'timeline' }, 'Events')),
          this.timeline.element)),
      this.databases.element);
    live.on('cluster', (cluster) => this.update(cluster));
    live.on('timeline', (event) => this.timeline.add(event));
    live.on('resumed', () => this.timeline.load());
    live.on('connected', (connected) => this.setConnected(connected));
  }

  onShow() {
    void this.timeline.load();
    this.draw();
  }

  /** @param {boolean} connected */
  setConnected(connected) {
    this.element.classList.toggle('stale', !connected);
    if (connected) void this.timeline.load();
    else this.leaders.pause();
  }

  /** @param {Cluster} cluster */
  update(cluster) {
    const { alerts, rates } = cluster;
    const at = Date.now();
    this.leaders.add(at, cluster.leader, cluster.term);
    this.plots.writes.add(at, [rates.writes]);
    this.plots.reads.add(at, [rates.reads]);
    this.plots.latency.add(at, [rates.write_p50_ms, rates.write_p99_ms]);
    this.members.update(cluster);
    this.databases.update(cluster);
    this.scope.hidden = DATABASE === 'main' && cluster.databases.length === 0;
    setText(this.headline, headline(cluster));
    setText(this.summary, healthSummary(cluster));
    setText(this.announced, headline(cluster));
    this.element.classList.toggle('leaderless', cluster.leader === null);
    if (this.alerts.textContent !== alerts.join('')) {
      fill(this.alerts, alerts.map((text) => h('li', {}, text)));
    }
    this.showHolder(cluster.write_lock_holder);
    this.draw();
  }

  /** Show the transaction that holds the write lock. @param {import('./api.js').Holder | null} held */
  showHolder(held) {
    this.holder.hidden = held === null || held.held_seconds < MIN_HELD_SECONDS;
    if (held === null || this.holder.hidden) {
      fill(this.holder);
      this.held = 0;
      return;
    }
    const { transaction, held_seconds, blocked_writers, user, client, statement } = held;
    const text = `A transaction${client ? ` (${user ? `${user}, ` : ''}${client})` : ''} has held the write lock for `
      + `${Math.round(held_seconds)} s. Blocked writers: ${blocked_writers}.${statement ? ` Last statement: ${statement}` : ''}`;
    if (this.held !== transaction) {
      this.held = transaction;
      fill(this.holder, this.holderText,
        this.actions.button('Roll back', () => this.actions.unlock(transaction), 'Roll back the blocking transaction'));
    }
    setText(this.holderText, text);
  }

  /** Draw the charts, if they are visible. */
  draw() {
    if (this.element.hidden || document.hidden) return;
    this.leaders.draw();
    for (const plot of Object.values(this.plots)) plot.draw();
  }
}

/** @param {Cluster} cluster */
function headline({ leader, term }) {
  return leader === null ? 'There is no leader.' : `Node ${leader} is the leader in term ${term}.`;
}

/** @param {Cluster} cluster */
function healthSummary({ leader, members }) {
  const down = members.filter((member) => !member.reachable).map((member) => member.node_id);
  const voters = members.filter((member) => member.role !== 'learner');
  const reachability = down.length === 0
    ? (members.length > 1 ? `All ${members.length} members are reachable.` : 'The cluster has one member.')
    : `${down.length > 1 ? 'Nodes' : 'Node'} ${joinWithAnd(down)} ${down.length > 1 ? 'are' : 'is'} unreachable.`;
  if (leader === null) return `${reachability} Writes wait until a leader is elected.`;
  const spare = Math.floor((voters.length - 1) / 2) - voters.filter((member) => !member.reachable).length;
  if (spare > 0) return `${reachability} The cluster can tolerate ${pluralize(spare, 'node failure')}.`;
  return voters.length > 1 ? `${reachability} If another voter fails, writes will stop.` : reachability;
}

// The members table, which becomes a list of cards on a narrow screen. Rows are updated in place.

/** @typedef {import('./api.js').Member} Member */

const COLUMNS = ['Node', 'Role', 'Term', 'Applied', 'Lag', 'Latency', 'Disk', 'Memory', 'Version', ''];

class Members {
  /** @param {Actions} actions */
  constructor(actions) {
    this.actions = actions;
    /** @type {Map<number, Row>} */
    this.rows = new Map();
    this.body = h('tbody');
    this.element = h('table', { class: 'members' },
      h('thead', {}, h('tr', {}, COLUMNS.map((name, at) =>
        h('th', { scope: 'col', class: at > 1 && at < 9 ? 'number' : '' },
          name || h('span', { class: 'visually-hidden' }, 'Actions'))))),
      this.body);
  }

  /** @param {Cluster} cluster */
  update({ members, leader }) {
    const before = this.rows;
    this.rows = new Map();
    for (const member of members) {
      const row = before.get(member.node_id) ?? new Row(member, this.actions);
      row.update(member, leader);
      this.rows.set(member.node_id, row);
    }
    const target = [...this.rows.values()].map((row) => row.element);
    if (target.some((row, at) => this.body.children[at] !== row)
      || this.body.children.length !== target.length) this.body.replaceChildren(...target);
  }
}

class Row {
  /** @param {Member} member @param {Actions} actions */
  constructor(member, actions) {
    this.address = h('small');
    this.role = h('span', { class: 'role' });
    this.cells = Object.fromEntries(COLUMNS.slice(2, 9).map((name) =>
      [name, h('td', { class: 'number', 'data-label': name })]));
    this.buttons = actions.memberButtons(member.node_id);
    this.element = h('tr', { 'data-node': member.node_id },
      h('th', { scope: 'row' }, h('b', {}, h('i', { class: `swatch hue${member.node_id % 5}`, 'aria-hidden': 'true' }), member.node_id), this.address),
      h('td', { 'data-label': 'Role' }, this.role),
      Object.values(this.cells),
      h('td', { class: 'row-actions' }, this.buttons.element));
  }

  /** @param {Member} member @param {number | null} leader */
  update(member, leader) {
    const { cells } = this;
    const role = member.reachable ? member.role : 'unreachable';
    if (this.element.getAttribute('data-role') !== role) this.element.setAttribute('data-role', role);
    setText(this.address, member.address);
    setText(this.role, role);
    setText(cells.Term, count(member.term));
    setText(cells.Applied, count(member.applied));
    setText(cells.Lag, member.role === 'leader' ? UNKNOWN : count(member.lag));
    setText(cells.Latency, milliseconds(member.latency_ms));
    setText(cells.Disk, bytes(member.disk_bytes));
    setText(cells.Memory, bytes(member.memory_bytes));
    setText(cells.Version, member.version ?? UNKNOWN);
    cells.Lag.classList.toggle('far', (member.lag ?? 0) > 1000);
    this.buttons.update(member, leader);
  }
}

// The health of the other databases, with links to their consoles. Rows are updated in place.

class Databases {
  constructor() {
    this.names = '';
    this.body = h('tbody');
    this.element = h('section', { class: 'panel databases', 'aria-labelledby': 'databases', hidden: true },
      h('div', { class: 'panel-head' }, h('h2', { id: 'databases' }, 'Other databases')),
      h('table', { class: 'columns-table' }, tableHead(['Name', 'Leader', 'Ready nodes', 'Size', 'Health']), this.body));
  }

  /** @param {Cluster} cluster */
  update({ databases, members }) {
    const names = databases.map(({ name }) => name).join();
    if (names !== this.names) {
      this.names = names;
      this.element.hidden = !names;
      fill(this.body, databases.map(({ name }) => h('tr', {},
        h('th', { scope: 'row' }, h('a', { href: consolePath(name) }, name)), h('td'), h('td'), h('td'), h('td'))));
    }
    databases.forEach(({ leader, ready_nodes, size_bytes, problem }, at) => {
      const row = this.body.children[at];
      const isHealthy = ready_nodes >= members.length;
      const texts = [leader ? `node ${leader}` : UNKNOWN, `${ready_nodes} of ${members.length}`,
        bytes(size_bytes), problem ?? (isHealthy ? 'healthy' : 'degraded')];
      row.classList.toggle('unhealthy', !isHealthy);
      row.querySelectorAll('td').forEach((cell, column) => setText(cell, texts[column]));
    });
  }
}

// An SVG time-series chart with a filled primary line and an optional secondary line.

const WIDTH = 600;
const HEIGHT = 120;

/** @typedef {{at: number, values: (number | null)[]}} Sample */

class Plot {
  /**
   * @param {string} title
   * @param {string} unit
   * @param {(value: number | null) => string} format
   * @param {string[]} series
   */
  constructor(title, unit, format, series) {
    this.format = format;
    this.series = series;
    /** @type {Sample[]} */
    this.samples = [];
    /** The pointer's horizontal position as a fraction of the width. @type {number | null} */
    this.pointerX = null;
    this.now = h('b', {}, '–');
    this.secondary = h('small');
    this.top = h('span', { class: 'top' });
    this.area = h('path', { class: 'area' });
    this.lines = series.map((_, at) => h('path', { class: `line line${at}` }));
    this.crosshair = h('path', { class: 'hair' });
    this.drawing = h('svg', {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img',
      'aria-label': `${title} over the last few minutes`,
    }, h('path', { class: 'rules', d: `M0 1H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}` }),
    this.area, [...this.lines].reverse(), this.crosshair);
    this.element = h('figure', { class: 'plot' },
      h('figcaption', {}, h('span', { class: 'title' }, title),
        h('span', { class: 'value' }, this.now, unit), this.secondary),
      h('div', { class: 'drawing', onpointermove: (/** @type {PointerEvent} */ e) => this.point(e),
        onpointerleave: () => this.point(null) }, this.drawing, this.top));
  }

  /** @param {number} at @param {(number | null)[]} values */
  add(at, values) {
    this.samples.push({ at, values });
    const oldest = this.samples.findIndex((sample) => sample.at > at - MAX_SPAN_MS - GAP_MS);
    if (oldest > 0) this.samples.splice(0, oldest);
  }

  /** @param {PointerEvent | null} event */
  point(event) {
    const box = this.drawing.getBoundingClientRect();
    this.pointerX = event === null ? null : (event.clientX - box.left) / box.width;
    this.draw();
  }

  draw() {
    const last = this.samples.at(-1);
    if (last === undefined) return;
    const max = Math.max(...this.samples.flatMap(({ values }) => values.map((v) => v ?? 0)));
    const top = nice(max);
    const spanMs = span();
    const x = (/** @type {Sample} */ { at }) => WIDTH * (1 - (last.at - at) / spanMs);
    const y = (/** @type {number} */ value) => HEIGHT - 1 - (HEIGHT - 6) * (value / top);
    const drawn = this.lines.map((_, index) => path(this.samples, index, x, y));
    this.lines.forEach((line, index) => line.setAttribute('d', drawn[index]));
    this.area.setAttribute('d', area(drawn[0]));
    setText(this.top, max > 0 ? this.format(top) : '');
    this.drawValues(last, x);
  }

  /** Show the newest values, or those under the pointer. @param {Sample} last @param {(sample: Sample) => number} x */
  drawValues(last, x) {
    let sample = last;
    if (this.pointerX !== null) {
      const target = this.pointerX * WIDTH;
      sample = this.samples.reduce((best, candidate) =>
        Math.abs(x(candidate) - target) < Math.abs(x(best) - target) ? candidate : best, last);
    }
    this.crosshair.setAttribute('d', this.pointerX === null ? '' : `M${x(sample)} 0V${HEIGHT}`);
    setText(this.now, this.format(sample.values[0]));
    const others = this.series.slice(1).map((name, at) =>
      `${name} ${this.format(sample.values[at + 1])}`);
    if (this.pointerX !== null) others.push(`at ${clock(sample.at)}`);
    setText(this.secondary, others.join(' · '));
  }
}

/**
 * @param {Sample[]} samples @param {number} index
 * @param {(sample: Sample) => number} x @param {(value: number) => number} y
 */
function path(samples, index, x, y) {
  let drawn = '';
  let before = -Infinity;
  for (const sample of samples) {
    const value = sample.values[index];
    if (value === null || value === undefined) continue;
    drawn += `${sample.at - before > GAP_MS ? 'M' : 'L'}${x(sample).toFixed(1)} ${y(value).toFixed(1)}`;
    before = sample.at;
  }
  return drawn;
}

/** Return the path of the area under a line, with one polygon per segment. @param {string} line */
function area(line) {
  return line.replace(/M(\S+) ([^M]+)/g, `M$1 ${HEIGHT}V$2V${HEIGHT}Z`);
}

/** Round up to 1, 2 or 5 times a power of ten. @param {number} value */
function nice(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value) ?? value;
}

// The leader history, drawn as a horizontal strip with one segment per term.

/** Minimum fraction of the strip that a segment needs for a full label, or for only the node ID. */
const LABEL_WIDTH = { words: 0.14, number: 0.03 };

/** @typedef {{from: number, to: number, leader: number | null, term: number}} Leadership */

class LeaderHistory {
  constructor() {
    /** @type {Leadership[]} */
    this.leaderships = [];
    this.interrupted = true;
    this.strip = h('div', { class: 'strip', role: 'img' });
    this.ticks = h('div', { class: 'ticks', 'aria-hidden': 'true' });
    this.element = h('section', { class: 'leaders', 'aria-labelledby': 'leaders' },
      h('h2', { id: 'leaders' }, 'Leader history'), this.strip, this.ticks);
  }

  /** Mark a gap in the data, so that the next update starts a new segment. */
  pause() {
    this.interrupted = true;
  }

  /** @param {number} at @param {number | null} leader @param {number} term */
  add(at, leader, term) {
    const last = this.leaderships.at(-1);
    const follows = last !== undefined && !this.interrupted && at - last.to < GAP_MS;
    if (follows) last.to = at;
    const same = follows && last.leader === leader && (leader === null || last.term === term);
    if (!same) this.leaderships.push({ from: at, to: at, leader, term });
    this.interrupted = false;
    while (this.leaderships.length > 0 && this.leaderships[0].to < at - MAX_SPAN_MS) this.leaderships.shift();
  }

  draw() {
    const now = Date.now();
    const spanMs = span();
    const last = this.leaderships.at(-1);
    fill(this.ticks, ticks().map((text) => h('span', {}, text)));
    fill(this.strip, this.leaderships.map((leadership) => {
      const start = Math.max(leadership.from, now - spanMs);
      const end = leadership === last && !this.interrupted ? now : leadership.to;
      const fraction = Math.max(0, end - start) / spanMs;
      const segment = h('div', { class: hue(leadership.leader), title: describe(leadership, end) }, label(leadership, fraction));
      segment.style.left = `${100 * ((start - now + spanMs) / spanMs)}%`;
      segment.style.width = `${100 * fraction}%`;
      return segment;
    }));
    this.strip.setAttribute('aria-label', this.leaderships.map((leadership) =>
      describe(leadership, leadership === last ? now : leadership.to)).join('; '));
  }
}

/** @param {Leadership} leadership @param {number} fraction the segment's fraction of the strip */
function label({ leader, term }, fraction) {
  if (leader === null || fraction < LABEL_WIDTH.number) return null;
  return fraction < LABEL_WIDTH.words ? h('span', {}, leader) : h('span', {}, `node ${leader}`, h('small', {}, `term ${term}`));
}

/** @param {number | null} leader */
function hue(leader) {
  return leader === null ? 'leadership none' : `leadership hue${leader % 5}`;
}

/** @param {Leadership} leadership @param {number} end */
function describe({ from, leader, term }, end) {
  const duration = seconds((end - from) / 1000);
  return leader === null ? `no leader for ${duration}` : `node ${leader} was the leader in term ${term} for ${duration}`;
}

// The timeline of elections, membership changes, snapshots and alerts, newest first.

const MAX_EVENTS = 200;

class Timeline {
  constructor() {
    /** @type {TimelineEvent[]} */
    this.entries = [];
    this.element = h('ol', { class: 'timeline', tabIndex: 0, 'aria-label': 'Events, newest first' });
    this.add();
  }

  /** Load the events from before this page was opened, or while it was disconnected. */
  async load() {
    try {
      this.add(...(await request('GET', 'timeline')).events);
    } catch {
      // The banner already reports the connection failure.
    }
  }

  /** @param {TimelineEvent[]} events */
  add(...events) {
    this.entries.push(...events.filter(({ at_ms, text }) =>
      !this.entries.some((candidate) => candidate.at_ms === at_ms && candidate.text === text)));
    this.entries.sort((a, b) => b.at_ms - a.at_ms);
    this.entries.length = Math.min(this.entries.length, MAX_EVENTS);
    fill(this.element, this.entries.map(({ at_ms, kind, text }) =>
      // Don't highlight a resolved alert.
      h('li', { 'data-kind': text.startsWith('resolved: ') ? 'resolved' : kind }, icon(kind),
        h('time', { datetime: new Date(at_ms).toISOString(), title: new Date(at_ms).toLocaleString() },
          clock(at_ms)),
        h('span', {}, text))),
    this.entries.length ? null : h('li', { class: 'empty' }, 'No events yet. Elections, membership changes, snapshots and alerts appear here.'));
  }
}

// The charts cover the time since the page was loaded, between 30 seconds and 5 minutes.

const MIN_SPAN_MS = 30_000;
const MAX_SPAN_MS = 5 * 60_000;

/** @type {number | null} */
let startedAt = null;

/** Return the current time span of the charts in milliseconds. */
function span() {
  startedAt ??= Date.now();
  return Math.min(Math.max(Date.now() - startedAt, MIN_SPAN_MS), MAX_SPAN_MS);
}

/** Maximum interval between two samples that are connected by a line. Samples arrive once per second. */
const GAP_MS = 4000;

/** Return evenly spaced labels for the time axis, oldest first. */
function ticks() {
  const all = span();
  const text = (/** @type {number} */ ms) =>
    ms >= 120_000 ? `${(ms / 60_000).toFixed(ms % 60_000 > 3000 ? 1 : 0)} min` : `${Math.round(ms / 1000)} s`;
  return [1, 0.75, 0.5, 0.25].map((fraction) => `${text(fraction * all)} ago`).concat('now');
}
