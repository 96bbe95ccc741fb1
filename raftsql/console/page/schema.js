// @ts-check
/** The schema view, and the schema that completion and Ctrl-K use. */

import { message, request } from './api.js';
import { fill, h, many, notice, tableHead } from './dom.js';
import { listing, quoted } from './editor.js';
import { Grid } from './results.js';

export class SchemaView {
  /** @param {import('./api.js').Live} live @param {(sql: string) => void} open puts a text into the editor */
  constructor(live, open) {
    this.name = 'schema';
    this.title = 'Schema';
    this.live = live;
    this.open = open;
    this.catalogue = new Catalogue(() => this.draw());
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
  shown(name) {
    this.wanted = name;
    void this.catalogue.refresh();
  }

  draw() {
    this.drawList();
    if (this.element.hidden) return;
    const { tables, problem } = this.catalogue;
    const table = this.catalogue.find(this.wanted) ?? (this.wanted ? undefined : tables[0]);
    this.element.classList.toggle('chosen', Boolean(this.wanted));
    this.table = table;
    if (table !== undefined) return this.show(table);
    this.live.follow('');
    const why = problem || (this.wanted ? `There is no table ${this.wanted}.` : 'There is no table yet, or none that you may read.');
    return fill(this.detail, h('p', { class: 'empty' }, why));
  }

  drawList() {
    const wanted = this.filter.value.toLowerCase();
    const found = this.catalogue.tables.filter(({ name }) => name.toLowerCase().includes(wanted));
    const current = this.catalogue.find(this.wanted) ?? this.catalogue.tables[0];
    fill(this.list, found.map(({ name, kind }) => h('li', {},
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
        table.kind === 'table' ? h('label', { class: 'switch', title: 'Show changes as they happen. For an hour, writes cost the nodes a third more.' }, this.switch, 'Live') : null,
        h('button', { class: 'small', onclick: () => this.open(`SELECT * FROM ${quoted(table.name)} LIMIT 100`) }, 'Query it')),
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
      sql ? listing(sql) : h('p', { class: 'note' }, 'Made by a constraint of the table.'))));
  }

  /** Follow the table's changes, if the switch is on. */
  follow() {
    this.live.follow(this.switch.checked && this.table?.kind === 'table' ? this.table.name : '');
  }

  /** Show the newest rows of a live table. */
  refresh = () => {
    if (!this.liveRows.error) return this.put(this.liveRows);
    notice(`Not live any more: ${this.liveRows.error.message}`, 'bad');
    this.switch.checked = false;
    return void this.catalogue.refresh();
  };

  /** @param {Table} table */
  async load(table) {
    const { first } = this;
    try {
      const found = await request('GET', `table?name=${encodeURIComponent(table.name)}`);
      if (first === this.first) this.put(found);
    } catch (error) {
      fill(first, h('p', { class: 'result-trouble' }, message(error)));
    }
  }

  /** @param {{rows: number | null, columns: string[], first: any[][]}} found */
  put({ rows, columns, first }) {
    fill(this.rows, rows === null ? 'too many rows to count in a second' : many(rows, 'row'));
    if (this.grid && String(this.grid.names) !== String(columns)) return void this.catalogue.refresh();
    if (this.grid) return this.grid.replace(first);
    if (first.length === 0) return fill(this.first, h('p', { class: 'empty' }, 'No rows.'));
    this.grid = new Grid(`First rows of ${this.table?.name}`, columns);
    this.grid.add(first);
    return fill(this.first, this.grid.element);
  }
}

// The schema as the page knows it.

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

export class Catalogue {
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
