// @ts-check
/** The cluster view: its state in a sentence, members, charts, earlier leaders and events. */

import { Actions } from './admin.js';
import { request } from './api.js';
import {
  bytes, clock, count, fill, h, icon, list, many, milliseconds, rate, setText, seconds, UNKNOWN,
} from './dom.js';

/** @typedef {import('./api.js').Cluster} Cluster */
/** @typedef {import('./api.js').Happened} Happened */

/** A transaction that has the writer for less than this is not shown. */
const HELD_SECONDS = 1;

export class ClusterView {
  /** @param {import('./api.js').Live} live @param {import('./main.js').Me} me */
  constructor(live, me) {
    this.name = 'cluster';
    this.title = 'Cluster';
    this.headline = h('h1', { id: 'headline' }, 'Listening to the cluster …');
    this.below = h('p', { class: 'below', id: 'below' });
    this.announced = h('p', { class: 'unseen', role: 'status', 'aria-live': 'polite' });
    this.alarms = h('ul', { class: 'alarms', 'aria-label': 'Alarms' });
    this.holder = h('p', { class: 'holder', id: 'holder', hidden: true });
    this.holding = h('span');
    this.held = 0;
    this.leaders = new LeaderHistory();
    this.plots = {
      writes: new Plot('Writes', '/s', rate, ['writes']),
      reads: new Plot('Reads', '/s', rate, ['reads']),
      latency: new Plot('Write latency', '', milliseconds, ['half', 'slowest 1 %']),
    };
    this.actions = new Actions(me, live);
    this.members = new Members(this.actions);
    this.timeline = new Timeline();
    this.element = h('div', { class: 'view cluster' },
      h('section', { class: 'hero' }, this.headline, this.below, this.announced, this.alarms, this.holder),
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
          this.timeline.element)));
    live.on('cluster', (cluster) => this.update(cluster));
    live.on('happened', (event) => this.timeline.add(event));
    live.on('resumed', () => this.timeline.load());
    live.on('connected', (connected) => this.setConnected(connected));
  }

  shown() {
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
    const { alarms, rates } = cluster;
    const at = Date.now();
    this.leaders.add(at, cluster.leader, cluster.term);
    this.plots.writes.add(at, [rates.writes]);
    this.plots.reads.add(at, [rates.reads]);
    this.plots.latency.add(at, [rates.write_p50_ms, rates.write_p99_ms]);
    this.members.update(cluster);
    setText(this.headline, headline(cluster));
    setText(this.below, below(cluster));
    setText(this.announced, headline(cluster));
    this.element.classList.toggle('leaderless', cluster.leader === null);
    if (this.alarms.textContent !== alarms.join('')) {
      fill(this.alarms, alarms.map((text) => h('li', {}, text)));
    }
    this.showHolder(cluster.writer_held_by);
    this.draw();
  }

  /** Show the transaction that has the writer. @param {import('./api.js').Holder | null} held */
  showHolder(held) {
    this.holder.hidden = held === null || held.held_seconds < HELD_SECONDS;
    if (held === null || this.holder.hidden) {
      fill(this.holder);
      this.held = 0;
      return;
    }
    const { transaction, held_seconds, others_waiting, user, client, statement } = held;
    const text = `A transaction${client ? ` of ${user ? `${user}, ` : ''}${client}` : ''} has had the writer for `
      + `${Math.round(held_seconds)} s; ${others_waiting} wait.${statement ? ` Its last statement: ${statement}` : ''}`;
    if (this.held !== transaction) {
      this.held = transaction;
      fill(this.holder, this.holding,
        this.actions.button('Roll back', () => this.actions.unlock(transaction), 'Roll back what has the writer'));
    }
    setText(this.holding, text);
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
  return leader === null ? 'There is no leader.' : `Node ${leader} leads in term ${term}.`;
}

/** @param {Cluster} cluster */
function below({ leader, members }) {
  const silent = members.filter((member) => !member.reachable).map((member) => member.node_id);
  const voters = members.filter((member) => member.role !== 'learner');
  const answering = silent.length === 0
    ? `${members.length > 1 ? `All ${many(members.length, 'member')} answer` : 'It is the only member'}`
    : `${silent.length > 1 ? 'Nodes' : 'Node'} ${list(silent)} ${silent.length > 1 ? 'do' : 'does'} not answer`;
  const waits = leader === null ? '; writes wait until a majority has chosen' : '';
  const spare = Math.floor((voters.length - 1) / 2) - voters.filter((member) => !member.reachable).length;
  const may = leader === null ? '' : spare > 0
    ? `; ${many(spare, 'more', 'more')} may fail before writes stop`
    : voters.length > 1 ? '; no other may fail, or writes stop' : '';
  return `${answering}${waits}${may}.`;
}

// The members, a row each, or a card each on a narrow screen. Only changes are drawn.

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
          name || h('span', { class: 'unseen' }, 'Actions'))))),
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
    const wanted = [...this.rows.values()].map((row) => row.element);
    if (wanted.some((row, at) => this.body.children[at] !== row)
      || this.body.children.length !== wanted.length) this.body.replaceChildren(...wanted);
  }
}

class Row {
  /** @param {Member} member @param {Actions} actions */
  constructor(member, actions) {
    this.address = h('small');
    this.role = h('span', { class: 'role' });
    this.cells = Object.fromEntries(COLUMNS.slice(2, 9).map((name) =>
      [name, h('td', { class: 'number', 'data-label': name })]));
    this.buttons = actions.ofMember(member.node_id);
    this.element = h('tr', { 'data-node': member.node_id },
      h('th', { scope: 'row' }, h('b', {}, h('i', { class: `swatch hue${member.node_id % 5}`, 'aria-hidden': 'true' }), member.node_id), this.address),
      h('td', { 'data-label': 'Role' }, this.role),
      Object.values(this.cells),
      h('td', { class: 'doing' }, this.buttons.element));
  }

  /** @param {Member} member @param {number | null} leader */
  update(member, leader) {
    const { cells } = this;
    const role = member.reachable ? member.role : 'silent';
    if (this.element.getAttribute('data-role') !== role) this.element.setAttribute('data-role', role);
    setText(this.address, member.address);
    setText(this.role, role === 'silent' ? 'no answer' : role);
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

// A chart of the last minutes in SVG: a line, its area, a second line.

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
    /** The pointer's position, from 0 to 1. @type {number | null} */
    this.pointed = null;
    this.now = h('b', {}, '–');
    this.aside = h('small');
    this.top = h('span', { class: 'top' });
    this.area = h('path', { class: 'area' });
    this.lines = series.map((_, at) => h('path', { class: `line line${at}` }));
    this.hair = h('path', { class: 'hair' });
    this.drawing = h('svg', {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img',
      'aria-label': `${title}, the last minutes`,
    }, h('path', { class: 'rules', d: `M0 1H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}` }),
    this.area, [...this.lines].reverse(), this.hair);
    this.element = h('figure', { class: 'plot' },
      h('figcaption', {}, h('span', { class: 'title' }, title),
        h('span', { class: 'value' }, this.now, unit), this.aside),
      h('div', { class: 'drawing', onpointermove: (/** @type {PointerEvent} */ e) => this.point(e),
        onpointerleave: () => this.point(null) }, this.drawing, this.top));
  }

  /** @param {number} at @param {(number | null)[]} values */
  add(at, values) {
    this.samples.push({ at, values });
    const oldest = this.samples.findIndex((sample) => sample.at > at - MOST_MS - GAP_MS);
    if (oldest > 0) this.samples.splice(0, oldest);
  }

  /** @param {PointerEvent | null} event */
  point(event) {
    const box = this.drawing.getBoundingClientRect();
    this.pointed = event === null ? null : (event.clientX - box.left) / box.width;
    this.draw();
  }

  draw() {
    const last = this.samples.at(-1);
    if (last === undefined) return;
    const most = Math.max(...this.samples.flatMap(({ values }) => values.map((v) => v ?? 0)));
    const top = nice(most);
    const wide = span();
    const x = (/** @type {Sample} */ { at }) => WIDTH * (1 - (last.at - at) / wide);
    const y = (/** @type {number} */ value) => HEIGHT - 1 - (HEIGHT - 6) * (value / top);
    const drawn = this.lines.map((_, place) => path(this.samples, place, x, y));
    this.lines.forEach((line, place) => line.setAttribute('d', drawn[place]));
    this.area.setAttribute('d', area(drawn[0]));
    setText(this.top, most > 0 ? this.format(top) : '');
    this.drawValues(last, x);
  }

  /** Show the newest values, or those under the pointer. @param {Sample} last @param {(sample: Sample) => number} x */
  drawValues(last, x) {
    let sample = last;
    if (this.pointed !== null) {
      const wanted = this.pointed * WIDTH;
      sample = this.samples.reduce((best, each) =>
        Math.abs(x(each) - wanted) < Math.abs(x(best) - wanted) ? each : best, last);
    }
    this.hair.setAttribute('d', this.pointed === null ? '' : `M${x(sample)} 0V${HEIGHT}`);
    setText(this.now, this.format(sample.values[0]));
    const others = this.series.slice(1).map((name, at) =>
      `${name} ${this.format(sample.values[at + 1])}`);
    if (this.pointed !== null) others.push(`at ${clock(sample.at)}`);
    setText(this.aside, others.join(' · '));
  }
}

/**
 * @param {Sample[]} samples @param {number} place
 * @param {(sample: Sample) => number} x @param {(value: number) => number} y
 */
function path(samples, place, x, y) {
  let drawn = '';
  let before = -Infinity;
  for (const sample of samples) {
    const value = sample.values[place];
    if (value === null || value === undefined) continue;
    drawn += `${sample.at - before > GAP_MS ? 'M' : 'L'}${x(sample).toFixed(1)} ${y(value).toFixed(1)}`;
    before = sample.at;
  }
  return drawn;
}

/** The area under a line, a piece for each part of it. @param {string} line */
function area(line) {
  return line.replace(/M(\S+) ([^M]+)/g, `M$1 ${HEIGHT}V$2V${HEIGHT}Z`);
}

/** The next of 1, 2, 5, 10, … @param {number} value */
function nice(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value) ?? value;
}

// The leaders of the last minutes as one strip.

/** The least parts of the strip that fit a label in words, and a number. */
const LABEL_WIDTH = { words: 0.14, number: 0.03 };

/** @typedef {{from: number, to: number, leader: number | null, term: number}} Leadership */

class LeaderHistory {
  constructor() {
    /** @type {Leadership[]} */
    this.leaderships = [];
    this.broken = true;
    this.strip = h('div', { class: 'strip', role: 'img' });
    this.ticks = h('div', { class: 'ticks', 'aria-hidden': 'true' });
    this.element = h('section', { class: 'leaders', 'aria-label': 'Leaders of the last minutes' }, this.strip, this.ticks);
  }

  /** No state arrives: the next one begins a new piece. */
  pause() {
    this.broken = true;
  }

  /** @param {number} at @param {number | null} leader @param {number} term */
  add(at, leader, term) {
    const last = this.leaderships.at(-1);
    const follows = last !== undefined && !this.broken && at - last.to < GAP_MS;
    if (follows) last.to = at;
    const same = follows && last.leader === leader && (leader === null || last.term === term);
    if (!same) this.leaderships.push({ from: at, to: at, leader, term });
    this.broken = false;
    while (this.leaderships.length > 0 && this.leaderships[0].to < at - MOST_MS) this.leaderships.shift();
  }

  draw() {
    const now = Date.now();
    const wide = span();
    const last = this.leaderships.at(-1);
    fill(this.ticks, ticks().map((text) => h('span', {}, text)));
    fill(this.strip, this.leaderships.map((leadership) => {
      const start = Math.max(leadership.from, now - wide);
      const end = leadership === last && !this.broken ? now : leadership.to;
      const part = Math.max(0, end - start) / wide;
      const piece = h('div', { class: hue(leadership.leader), title: describe(leadership, end) }, label(leadership, part));
      piece.style.left = `${100 * ((start - now + wide) / wide)}%`;
      piece.style.width = `${100 * part}%`;
      return piece;
    }));
    this.strip.setAttribute('aria-label', this.leaderships.map((leadership) =>
      describe(leadership, leadership === last ? now : leadership.to)).join('; '));
  }
}

/** @param {Leadership} leadership @param {number} part of the strip that it takes */
function label({ leader, term }, part) {
  if (leader === null || part < LABEL_WIDTH.number) return null;
  return part < LABEL_WIDTH.words ? h('span', {}, leader) : h('span', {}, `node ${leader}`, h('small', {}, `term ${term}`));
}

/** @param {number | null} leader */
function hue(leader) {
  return leader === null ? 'leadership none' : `leadership hue${leader % 5}`;
}

/** @param {Leadership} leadership @param {number} end */
function describe({ from, leader, term }, end) {
  const long = seconds((end - from) / 1000);
  return leader === null ? `no leader for ${long}` : `node ${leader} led in term ${term} for ${long}`;
}

// Elections, changes of members, snapshots and alarms, newest first.

const KEPT_MAX = 200;

class Timeline {
  constructor() {
    /** @type {Happened[]} */
    this.known = [];
    this.element = h('ol', { class: 'timeline', tabIndex: 0, 'aria-label': 'Events, newest first' });
    this.add();
  }

  /** Load the events from before this page was opened, or while it was disconnected. */
  async load() {
    try {
      this.add(...(await request('GET', 'timeline')).happened);
    } catch {
      // The banner says why.
    }
  }

  /** @param {Happened[]} happened */
  add(...happened) {
    this.known.push(...happened.filter(({ at_ms, text }) =>
      !this.known.some((each) => each.at_ms === at_ms && each.text === text)));
    this.known.sort((a, b) => b.at_ms - a.at_ms);
    this.known.length = Math.min(this.known.length, KEPT_MAX);
    fill(this.element, this.known.map(({ at_ms, kind, text }) =>
      // An alarm that is over is no alarm.
      h('li', { 'data-kind': text.startsWith('over: ') ? 'over' : kind }, icon(kind),
        h('time', { datetime: new Date(at_ms).toISOString(), title: new Date(at_ms).toLocaleString() },
          clock(at_ms)),
        h('span', {}, text))),
    this.known.length ? null : h('li', { class: 'empty' }, 'No events yet: elections, members, snapshots and alarms appear here.'));
  }
}

// The time span of the charts: since this page was opened, from half a minute up to five.

const LEAST_MS = 30_000;
const MOST_MS = 5 * 60_000;

/** @type {number | null} */
let began = null;

/** The time span that the charts show now. */
function span() {
  began ??= Date.now();
  return Math.min(Math.max(Date.now() - began, LEAST_MS), MOST_MS);
}

/** Samples come once a second; after a longer gap the line is interrupted. */
const GAP_MS = 4000;

/** The labels at equal steps under a chart, the oldest first. */
function ticks() {
  const all = span();
  const text = (/** @type {number} */ ms) =>
    ms >= 120_000 ? `${(ms / 60_000).toFixed(ms % 60_000 > 3000 ? 1 : 0)} min` : `${Math.round(ms / 1000)} s`;
  return [1, 0.75, 0.5, 0.25].map((part) => `${text(part * all)} ago`).concat('now');
}
