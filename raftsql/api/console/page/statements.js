// @ts-check
/** The statements view: what is running now, and the statistics of `raftsql statements`. */

import { message, request } from './api.js';
import { confirmAction, count, fill, h, milliseconds, pluralize, tableHead } from './dom.js';

/** The numeric columns: the title, the field of `StatementStatistics`, and its format. */
const COLUMNS = /** @type {const} */ ([
  ['Calls', 'calls', count], ['Total', 'total_ms', milliseconds], ['Mean', 'mean_ms', milliseconds],
  ['Max', 'max_ms', milliseconds], ['Rows', 'rows', count], ['Errors', 'errors', count],
  ['Conflicts', 'conflicts', count], ['Lock wait', 'lock_wait_ms', milliseconds],
]);

/** @type {Record<string, string>} */
const STATES = { waiting: 'waiting for lock', locking: 'holding lock' };

export class StatementsView {
  constructor() {
    this.name = 'statements';
    this.title = 'Statements';
    this.order = 'total_ms';
    /** @type {any} */
    this.report = null;
    this.activity = h('div', { id: 'activity' });
    this.statistics = h('div', { id: 'statistics' });
    this.element = h('div', { class: 'view statements' },
      panel('Running now', this.activity, h('button', { class: 'small', onclick: () => this.onShow() }, 'Refresh')),
      panel('Statistics', this.statistics, h('button', { class: 'small', onclick: () => this.reset() }, 'Reset')));
  }

  onShow() {
    void load(this.activity, 'activity', (report) => this.drawActivity(report));
    void load(this.statistics, 'statements', (report) => {
      this.report = report;
      this.drawStatistics();
    });
  }

  /** @param {any} report */
  drawActivity({ activities, warning }) {
    const rows = activities.map((/** @type {any} */ each) => h('tr', {},
      [each.id, each.kind, STATES[each.state] ?? each.state, `${each.seconds} s`, each.node_id, each.user, each.client]
        .map((cell) => h('td', {}, cell)),
      h('td', { class: 'statement' }, sql(each)),
      h('td', {}, each.state !== 'committing' && h('button', { class: 'small', onclick: () => this.cancel(each) },
        each.kind === 'transaction' ? 'Roll back' : 'Cancel'))));
    fill(this.activity, warning && h('p', { class: 'note partial' }, warning), rows.length
      ? table('Running now', tableHead(['ID', 'Kind', 'State', 'Time', 'Node', 'User', 'Client', 'Statement', 'Action']), rows)
      : h('p', { class: 'note' }, 'No statement is running, and no transaction or result is open.'));
  }

  drawStatistics() {
    const { statements, since, warning } = this.report;
    const head = h('thead', {}, h('tr', {},
      COLUMNS.map(([title, field]) => h('th', { scope: 'col', class: 'number', 'aria-sort': field === this.order && 'descending' },
        h('button', { class: 'sort', 'data-field': field, onclick: () => this.sort(field) }, title))),
      h('th', { scope: 'col' }, 'Statement')));
    const rows = [...statements].sort((a, b) => b[this.order] - a[this.order]).map((each) => h('tr', {},
      COLUMNS.map(([, field, format]) => h('td', { class: 'number' }, format(each[field]))),
      h('td', { class: 'statement' }, sql(each),
        each.notes.map((/** @type {string} */ note) => h('span', { class: 'tag' }, note)))));
    fill(this.statistics, warning && h('p', { class: 'note partial' }, warning),
      h('p', { class: 'note' }, `${pluralize(rows.length, 'statement')} since ${new Date(since).toLocaleString()}. Local reads are not included.`),
      rows.length > 0 && table('Statistics', head, rows));
  }

  /** @param {string} field */
  sort(field) {
    this.order = field;
    this.drawStatistics();
    this.statistics.querySelector(`[data-field="${field}"]`).focus();
  }

  /** @param {{id: number, kind: string}} activity */
  cancel({ id, kind }) {
    const verb = kind === 'transaction' ? 'Roll back' : 'Cancel';
    void confirmAction({
      title: `${verb} this ${kind}?`,
      paragraphs: [`The application that runs the ${kind} receives an error.`],
      confirm: `${verb} ${kind}`,
      danger: true,
      act: () => this.act('unlock', { id }),
    });
  }

  reset() {
    void confirmAction({
      title: 'Reset the statistics?',
      paragraphs: ['All nodes discard the statistics of this database, and start counting again.'],
      confirm: 'Reset statistics',
      act: () => this.act('reset-statements', {}),
    });
  }

  /** @param {string} name @param {object} body */
  async act(name, body) {
    const { text } = await request('POST', `actions/${name}`, body);
    this.onShow();
    return text;
  }
}

/** Draw a report, or show why it is unavailable. @param {HTMLElement} box @param {string} path @param {(report: any) => void} draw */
async function load(box, path, draw) {
  if (!box.hasChildNodes()) fill(box, h('p', { class: 'note' }, 'Asking the nodes …'));
  try {
    draw(await request('GET', path));
  } catch (error) {
    fill(box, h('p', { class: 'note partial', role: 'alert' }, message(error)));
  }
}

/** @param {string} title @param {HTMLElement} content @param {HTMLElement} button */
function panel(title, content, button) {
  return h('section', { class: 'panel', 'aria-label': title },
    h('div', { class: 'panel-head' }, h('h2', {}, title), button), content);
}

/** @param {string} label @param {HTMLElement} head @param {HTMLElement[]} rows */
function table(label, head, rows) {
  return h('div', { class: 'rows', tabIndex: 0, role: 'group', 'aria-label': label },
    h('table', { class: 'columns-table' }, head, h('tbody', {}, rows)));
}

/** @param {{sql: string, short_sql: string}} statement */
function sql({ sql: text, short_sql }) {
  if (text === short_sql) return h('code', {}, text);
  return h('details', {}, h('summary', {}, h('code', {}, short_sql)), h('code', {}, text));
}
