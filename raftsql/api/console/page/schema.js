// @ts-check
/** The schema view, and the cached schema that completion and the command palette use. */

import { message, request } from './api.js';
import { fill, h, pluralize, notice, tableHead } from './dom.js';
import { listing, quoted } from './editor.js';
import { Grid } from './results.js';

export class SchemaView {
  /** @param {import('./api.js').Live} live @param {(sql: string) => void} open loads SQL into the editor */
  constructor(live, open) {
    this.name = 'schema';
    this.title = 'Schema';
    this.live = live;
    this.open = open;
    this.catalog = new Catalog(() => this.draw());
    this.wanted = '';
    this.filter = h('input', { type: 'search', placeholder: 'Filter', 'aria-label': 'Filter the tables', oninput: () => this.drawList() });
    this.list = h('ul', { class: 'tables', 'aria-label': 'Tables' });
    this.switch = h('input', { type: 'checkbox', onchange: () => this.follow() });
    this.detail = h('article', { class: 'detail' });
    this.element = h('div', { class: 'view schema' },
      h('aside', {}, this.filter, this.list), this.detail);
    live.on('table', (rows) => {
      this.liveRows = rows;
      const dialog = document.querySelector('dialog[open]');
      if (dialog) dialog.addEventListener('close', this.refresh, { once: true });
      else this.refresh();
    });
  }

  /** @param {string} name */
  onShow(name) {
    this.wanted = name;
    void this.catalog.refresh();
  }

  draw() {
    this.drawList();
    if (this.element.hidden) return;
    const { tables, problem } = this.catalog;
    const table = this.catalog.find(this.wanted) ?? (this.wanted ? undefined : tables[0]);
    this.element.classList.toggle('chosen', Boolean(this.wanted));
    this.table = table;
    if (table !== undefined) return this.show(table);
    this.live.follow('');
    const reason = problem || (this.wanted ? `No such table: ${this.wanted}` : 'There are no tables yet, or none that you have permission to read.');
    return fill(this.detail, h('p', { class: 'empty' }, reason));
  }

  drawList() {
    const wanted = this.filter.value.toLowerCase();
    const result = this.catalog.tables.filter(({ name }) => name.toLowerCase().includes(wanted));
    const current = this.catalog.find(this.wanted) ?? this.catalog.tables[0];
    fill(this.list, result.map(({ name, kind }) => h('li', {},
      h('a', { href: `#schema/${encodeURIComponent(name)}`, 'aria-current': name === current?.name ? 'true' : null },
        h('span', { class: 'name' }, name), kind === 'table' ? null : h('small', {}, kind)))));
  }

  /** @param {Table} table */
  show(table) {
    this.rows = h('span', { class: 'count' });
    this.first = h('div', { class: 'first' });
    /** @type {Grid | null} */
    this.grid = null;
    fill(this.detail,
      h('header', {}, h('a', { class: 'back', href: '#schema' }, 'All tables'),
        h('h1', {}, table.name), h('small', {}, table.kind), this.rows, h('span', { class: 'space' }),
        table.kind === 'table' ? h('label', { class: 'switch', title: 'Show changes as they happen. This makes writes about a third more expensive for the next hour.' }, this.switch, 'Live') : null,
        h('button', { class: 'small', onclick: () => this.open(`SELECT * FROM ${quoted(table.name)} LIMIT 100`) }, 'Query')),
      h('div', { class: 'split' }, this.columns(table), h('section', {}, h('h2', {}, 'Definition'), listing(table.sql ?? ''))),
      this.parts('Indexes', table.indexes), this.parts('Triggers', table.triggers),
      h('section', {}, h('h2', {}, 'First rows'), this.first));
    this.follow();
    if (!this.live.table) void this.load(table);
  }

  /** @param {Table} table */
  columns({ columns }) {
    return h('section', {}, h('h2', {}, 'Columns'),
      h('div', { class: 'scroll', tabIndex: 0, role: 'group', 'aria-label': 'Columns' }, h('table', { class: 'columns-table' },
        tableHead(['Name', 'Type', '', 'Default']),
        h('tbody', {}, columns.map((column) => h('tr', {},
          h('th', { scope: 'row' }, column.name), h('td', {}, h('code', {}, column.type || 'any')),
          h('td', {}, [column.pk ? h('span', { class: 'tag' }, 'key') : null, column.notnull ? h('span', { class: 'tag' }, 'not null') : null]),
          h('td', {}, column.default === null ? '' : h('code', {}, column.default))))))));
  }

  /** @param {string} title @param {{name: string, sql: string | null, unique?: boolean}[]} parts */
  parts(title, parts) {
    if (parts.length === 0) return null;
    return h('section', {}, h('h2', {}, title), parts.map(({ name, sql, unique }) => h('details', { open: parts.length < 4 },
      h('summary', {}, h('span', { class: 'name' }, name), unique ? h('span', { class: 'tag' }, 'unique') : null),
      sql ? listing(sql) : h('p', { class: 'note' }, 'Created automatically for a constraint.'))));
  }

  /** Watch the current table for changes if the Live switch is on. */
  follow() {
    this.live.follow(this.switch.checked && this.table?.kind === 'table' ? this.table.name : '');
  }

  /** Show the latest rows of the watched table. */
  refresh = () => {
    if (!this.liveRows.error) return this.put(this.liveRows);
    notice(`Live updates stopped: ${this.liveRows.error.message}`, 'bad');
    this.switch.checked = false;
    return void this.catalog.refresh();
  };

  /** @param {Table} table */
  async load(table) {
    const { first } = this;
    try {
      const result = await request('GET', `table?name=${encodeURIComponent(table.name)}`);
      if (first === this.first) this.put(result);
    } catch (error) {
      fill(first, h('p', { class: 'result-error' }, message(error)));
    }
  }

  /** @param {{rows: number | null, columns: string[], first: any[][]}} result */
  put({ rows, columns, first }) {
    fill(this.rows, rows === null ? 'row count unavailable (timed out)' : pluralize(rows, 'row'));
    if (this.grid && String(this.grid.names) !== String(columns)) return void this.catalog.refresh();
    if (this.grid) return this.grid.replace(first);
    if (first.length === 0) return fill(this.first, h('p', { class: 'empty' }, 'No rows.'));
    this.grid = new Grid(`First rows of ${this.table?.name}`, columns);
    this.grid.add(first);
    return fill(this.first, this.grid.element);
  }
}

// The cached schema.

/** @typedef {{name: string, type: string | null, notnull: boolean, default: string | null, pk: number | boolean}} Column */
/** @typedef {{name: string, sql: string | null, unique: boolean}} Index */
/** @typedef {{name: string, sql: string | null}} Trigger */
/**
 * @typedef {object} Table
 * @property {string} name
 * @property {'table' | 'view' | 'virtual'} kind
 * @property {string | null} sql
 * @property {Column[]} columns
 * @property {Index[]} indexes
 * @property {Trigger[]} triggers
 */

export class Catalog {
  /** @param {() => void} onChange */
  constructor(onChange) {
    this.onChange = onChange;
    /** @type {Table[]} */
    this.tables = [];
    this.problem = '';
  }

  /** @param {string} name */
  find(name) {
    const wanted = name.toLowerCase();
    return this.tables.find((table) => table.name === name)
      ?? this.tables.find((table) => table.name.toLowerCase() === wanted);
  }

  async refresh() {
    try {
      this.tables = (await request('GET', 'schema')).tables;
      this.problem = '';
    } catch (error) {
      this.problem = message(error);
    }
    this.onChange();
  }
}
