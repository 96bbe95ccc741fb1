// @ts-check
/** Display of query results in a grid, and export to files. */

import { message, send } from './api.js';
import { bytes, closeButtons, count, download, fill, h, pluralize, notice, seconds, setText, showDialog } from './dom.js';

/** Maximum number of rows, and of characters of JSON, per run. At either limit, the query is canceled. */
const MAX_ROWS = 100_000;
const MAX_CHARS = 96 << 20;
/** Maximum number of result sets to keep per run. */
const MAX_RESULT_SETS = 50;

/** @typedef {{number: number, sql: string, grid: Grid | null, done: string, running: boolean}} ResultSet */

export class Results {
  /** @type {ResultSet[]} */
  resultSets = [];
  rows = 0;
  chars = 0;
  statements = 0;
  changes = 0;
  startedAt = 0;
  canceling = false;

  constructor() {
    this.summary = h('p', { class: 'summary', role: 'status', 'aria-live': 'polite' });
    this.progress = h('p', { class: 'progress', 'aria-hidden': 'true' });
    this.errorBox = h('div', { class: 'result-error', role: 'alert' });
    this.chips = h('div', { class: 'chips', role: 'group', 'aria-label': 'Result sets' });
    this.container = h('div', { class: 'table-container' }, h('p', { class: 'empty hints' },
      h('kbd', {}, 'Ctrl Enter'), ' runs the selection or the whole text', h('br'), h('kbd', {}, 'Ctrl Space'), ' shows completions', h('br'),
      h('kbd', {}, '?'), ' lists all shortcuts (outside the editor)'));
    this.element = h('div', { class: 'results' }, this.errorBox, this.chips, this.container);
    this.line = h('div', { class: 'line' }, this.progress, this.summary);
  }

  start() {
    this.resultSets = [];
    this.rows = this.chars = this.statements = this.changes = 0;
    this.canceling = false;
    this.startedAt = performance.now();
    fill(this.errorBox);
    fill(this.chips);
    fill(this.container);
    setText(this.summary, '');
    this.progress.hidden = false;
    this.tick();
  }

  /** Update the elapsed time and the row count. */
  tick() {
    const rows = this.rows ? ` · ${pluralize(this.rows, 'row')}` : '';
    setText(this.progress, `${this.canceling ? 'canceling' : 'running'} ${((performance.now() - this.startedAt) / 1000).toFixed(1)} s${rows}`);
  }

  /** Whether the result has reached a size limit. */
  get full() {
    return this.rows >= MAX_ROWS || this.chars >= MAX_CHARS;
  }

  /**
   * Process one line of the node's response.
   * @param {any} line
   * @param {number} chars
   */
  handleLine(line, chars) {
    this.chars += chars;
    if ('statement' in line) this.begin(line.statement, line.sql);
    else if ('columns' in line) this.columns(line.columns);
    else if ('rows' in line) this.addRows(line.rows);
    else if ('end' in line) this.ended(line.end);
  }

  /** @param {number} number @param {string} sql */
  begin(number, sql) {
    const resultSet = { number, sql, grid: null, done: '', running: true };
    this.resultSets.push(resultSet);
    return resultSet;
  }

  /** The result of the running statement. @returns {ResultSet} */
  get current() {
    const last = this.resultSets.at(-1);
    return last?.running ? last : this.begin(this.statements, '');
  }

  /** @param {string[]} names */
  columns(names) {
    const resultSet = this.current;
    resultSet.grid = new Grid('Result', names);
    this.show(resultSet);
  }

  /** @param {Cell[][]} rows */
  addRows(rows) {
    const free = Math.max(0, MAX_ROWS - this.rows);
    this.current.grid?.add(rows.length > free ? rows.slice(0, free) : rows);
    this.rows += Math.min(rows.length, free);
  }

  /** @param {{rows: number, changes: number | null, seconds: number}} end */
  ended(end) {
    const resultSet = this.current;
    resultSet.running = false;
    this.statements += 1;
    this.changes += end.changes ?? 0;
    const changed = end.changes ? `${pluralize(end.changes, 'row')} changed` : '';
    const returned = resultSet.grid ? pluralize(end.rows, 'row') : '';
    resultSet.done = `${[returned, changed].filter(Boolean).join(', ') || 'done'} in ${seconds(end.seconds)}`;
    const tables = this.resultSets.filter(({ grid }) => grid !== null);
    if (resultSet.grid === null && this.resultSets.length > 1) this.resultSets.pop();
    else if (tables.length > MAX_RESULT_SETS) this.resultSets.splice(this.resultSets.indexOf(tables[0]), 1);
    this.drawChips();
  }

  /** @param {ResultSet} resultSet */
  show(resultSet) {
    fill(this.container, resultSet.grid?.element);
    resultSet.grid?.schedule();
    this.drawChips();
  }

  drawChips() {
    const tables = this.resultSets.filter(({ grid }) => grid !== null);
    fill(this.chips, tables.length < 2 ? null : tables.map((resultSet) => h('button', {
      class: 'chip', 'aria-pressed': String(resultSet.grid?.element.isConnected), title: resultSet.sql.slice(0, 500),
      onclick: () => this.show(resultSet),
    }, h('b', {}, resultSet.number + 1), ` ${resultSet.sql.replace(/\s+/g, ' ').slice(0, 28)}`)));
  }

  /** Show the summary of a finished run. @param {string} [reason] the reason, if the run stopped early */
  finish(reason = '') {
    this.progress.hidden = true;
    const last = this.resultSets.at(-1);
    const total = this.statements > 1
      ? `${pluralize(this.statements, 'statement')}, ${pluralize(this.changes, 'row')} changed in ${seconds((performance.now() - this.startedAt) / 1000)}` : '';
    setText(this.summary, reason || total || last?.done || '');
    if (!this.container.hasChildNodes() && !this.errorBox.hasChildNodes()) {
      fill(this.container, h('p', { class: 'empty' }, last?.done ?? 'Done.'));
    }
  }

  get fullMessage() {
    return this.rows >= MAX_ROWS
      ? `Stopped after ${count(this.rows)} rows, which is the display limit. Export the result to get all rows.`
      : `Stopped after ${pluralize(this.rows, 'row')} because the result is too large to display. Export it to get all rows.`;
  }
}

// A virtualized grid. Only the visible cells exist in the DOM, so 100,000 rows scroll as fast as ten.
//
// All rows have the same height, and column widths are computed from the first rows, so the position of any
// cell can be calculated. Row elements are recycled during scrolling.

const ROW_PX = 26;
const HEAD_PX = 28;
const SCROLLBAR_PX = 18;
/** The width of one character in the grid's font. It is measured once a grid is in the document. */
let charPx = 7.6;
const WIDTH_PX = { min: 56, max: 380, padding: 22 };
/** Number of rows from which the column widths are computed. */
const SAMPLE_ROWS = 100;
/** Number of rows and columns to render outside the visible area. */
const OVERSCAN = { rows: 6, columns: 2 };

export class Grid {
  /** @param {string} label @param {string[]} names */
  constructor(label, names) {
    this.names = names;
    /** @type {Cell[][]} */
    this.rows = [];
    /** @type {number[]} the left edge of each column, followed by the right edge of the last column */
    this.edges = [];
    this.gutter = 48;
    this.active = { row: 0, column: 0 };
    this.frame = 0;
    /** @type {HTMLElement[]} */
    this.pool = [];
    this.drawn = '';
    this.head = h('div', { class: 'grid-head', role: 'row', 'aria-rowindex': 1 });
    this.body = h('div', { class: 'grid-body', role: 'presentation' });
    this.element = h('div', {
      class: 'grid', role: 'grid', tabIndex: 0, 'aria-label': label, 'aria-readonly': 'true', 'aria-colcount': names.length,
      onscroll: () => this.schedule(),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.onKeyDown(event),
      onclick: (/** @type {MouseEvent} */ event) => this.onClick(event),
      ondblclick: () => this.open(),
    }, this.head, this.body);
    new ResizeObserver(() => this.schedule()).observe(this.element);
    this.measure();
  }

  /** @param {Cell[][]} rows */
  add(rows) {
    const needsMeasuring = this.rows.length < SAMPLE_ROWS;
    for (const row of rows) this.rows.push(row);
    if (needsMeasuring) this.measure();
    this.schedule();
  }

  /** @param {Cell[][]} rows */
  replace(rows) {
    this.rows = rows;
    this.measure();
    this.schedule();
  }

  /** Compute the widths of the columns. */
  measure() {
    charPx = charWidth(this.element) ?? charPx;
    const sample = this.rows.slice(0, SAMPLE_ROWS);
    this.gutter = 28 + 8 * String(Math.max(this.rows.length, 1000)).length;
    let left = this.gutter;
    this.edges = [left];
    this.names.forEach((name, column) => {
      let chars = name.length + 1;
      for (const row of sample) chars = Math.max(chars, displayWidth(formatCell(row[column]).text));
      const width = chars * charPx + WIDTH_PX.padding;
      left += Math.round(Math.min(Math.max(width, WIDTH_PX.min), WIDTH_PX.max));
      this.edges.push(left);
    });
    this.drawn = '';
  }

  /** Schedule a redraw for the next animation frame. Repeated calls are coalesced. */
  schedule() {
    this.frame ||= requestAnimationFrame(() => {
      this.frame = 0;
      this.draw();
    });
  }

  draw() {
    const { scrollTop, scrollLeft, clientHeight, clientWidth } = this.element;
    const max = this.rows.length;
    const first = Math.max(0, Math.floor(scrollTop / ROW_PX) - OVERSCAN.rows);
    const last = Math.min(max, Math.ceil((scrollTop + clientHeight) / ROW_PX) + OVERSCAN.rows);
    const from = Math.max(0, this.edges.findIndex((edge) => edge > scrollLeft) - 1 - OVERSCAN.columns);
    let to = this.edges.findIndex((edge) => edge > scrollLeft + clientWidth);
    to = Math.min(this.names.length, (to < 0 ? this.names.length : to) + OVERSCAN.columns);
    const renderKey = `${first} ${last} ${from} ${to} ${this.active.row} ${this.active.column} ${this.edges.length}`;
    this.body.style.height = `${max * ROW_PX}px`;
    const width = `${this.edges.at(-1)}px`;
    this.body.style.width = width;
    this.element.style.maxHeight = `${max * ROW_PX + HEAD_PX + SCROLLBAR_PX}px`;
    this.head.style.width = width;
    this.element.setAttribute('aria-rowcount', String(max + 1));
    if (renderKey === this.drawn) return;
    this.drawn = renderKey;
    this.drawHead(from, to);
    while (this.pool.length < last - first) this.pool.push(h('div', { class: 'grid-row', role: 'row' }));
    this.pool.length = Math.max(last - first, 0);
    for (let row = first; row < last; row += 1) this.drawRow(this.pool[row - first], row, from, to);
    // Avoid reinserting the rows, because that would clear the text selection.
    if (this.body.children.length !== this.pool.length) this.body.replaceChildren(...this.pool);
  }

  /** @param {number} from @param {number} to */
  drawHead(from, to) {
    const corner = h('div', { class: 'cell row-number', role: 'columnheader' });
    corner.style.width = `${this.gutter}px`;
    fill(this.head, corner, this.names.slice(from, to).map((name, at) => {
      const cell = h('div', { class: 'cell', role: 'columnheader', title: name, 'aria-colindex': from + at + 1 }, name);
      this.positionCell(cell, from + at);
      if (this.numeric(from + at)) cell.classList.add('c-number');
      return cell;
    }));
  }

  /** Return whether the first non-NULL value in a column is a number. @param {number} column */
  numeric(column) {
    const sampleRow = this.rows.slice(0, SAMPLE_ROWS).find((row) => row[column] !== null);
    return sampleRow !== undefined && formatCell(sampleRow[column]).kind === 'number';
  }

  /** @param {HTMLElement} element @param {number} row @param {number} from @param {number} to */
  drawRow(element, row, from, to) {
    element.style.top = `${row * ROW_PX}px`;
    element.style.width = `${this.edges.at(-1)}px`;
    element.setAttribute('aria-rowindex', String(row + 2));
    element.classList.toggle('odd', row % 2 === 1);
    while (element.children.length < to - from + 1) element.append(h('div', { class: 'cell', role: 'gridcell' }));
    while (element.children.length > to - from + 1) element.lastElementChild?.remove();
    const number = /** @type {HTMLElement} */ (element.children[0]);
    number.className = 'cell row-number';
    number.setAttribute('role', 'rowheader');
    number.style.width = `${this.gutter}px`;
    number.textContent = String(row + 1);
    for (let column = from; column < to; column += 1) {
      const cell = /** @type {HTMLElement} */ (element.children[column - from + 1]);
      const { text, kind } = formatCell(this.rows[row][column]);
      const active = row === this.active.row && column === this.active.column;
      cell.className = `cell c-${kind}${active ? ' active' : ''}`;
      if (cell.textContent !== text) cell.textContent = text;
      cell.setAttribute('aria-colindex', String(column + 1));
      if (active) {
        cell.id = 'active-cell';
        this.element.setAttribute('aria-activedescendant', cell.id);
      } else if (cell.id) cell.removeAttribute('id');
      this.positionCell(cell, column);
    }
  }

  /** @param {HTMLElement} cell @param {number} column */
  positionCell(cell, column) {
    cell.style.left = `${this.edges[column]}px`;
    cell.style.width = `${this.edges[column + 1] - this.edges[column]}px`;
  }

  /** @param {MouseEvent} event */
  onClick(event) {
    const cell = /** @type {HTMLElement} */ (event.target).closest('.grid-row .cell');
    const row = Number(cell?.parentElement?.getAttribute('aria-rowindex')) - 2;
    const column = Number(cell?.getAttribute('aria-colindex')) - 1;
    if (cell && row >= 0 && column >= 0) this.moveTo(row, column);
  }

  /** @param {KeyboardEvent} event */
  onKeyDown(event) {
    const { row, column } = this.active;
    const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_PX) - 2);
    const modifier = event.ctrlKey || event.metaKey;
    if (modifier && event.key === 'c') return this.copy();
    switch (event.key) {
      case 'ArrowDown': this.moveTo(row + 1, column); break;
      case 'ArrowUp': this.moveTo(row - 1, column); break;
      case 'ArrowRight': this.moveTo(row, column + 1); break;
      case 'ArrowLeft': this.moveTo(row, column - 1); break;
      case 'PageDown': this.moveTo(row + page, column); break;
      case 'PageUp': this.moveTo(row - page, column); break;
      case 'Home': this.moveTo(modifier ? 0 : row, 0); break;
      case 'End': this.moveTo(modifier ? this.rows.length - 1 : row, this.names.length - 1); break;
      case 'Enter': this.open(); break;
      default: return;
    }
    event.preventDefault();
  }

  /** Activate a cell and scroll it into view. @param {number} row @param {number} column */
  moveTo(row, column) {
    if (this.rows.length === 0) return;
    row = Math.min(Math.max(row, 0), this.rows.length - 1);
    column = Math.min(Math.max(column, 0), this.names.length - 1);
    this.active = { row, column };
    const { element } = this;
    const height = element.clientHeight - ROW_PX;
    if (row * ROW_PX < element.scrollTop) element.scrollTop = row * ROW_PX;
    else if ((row + 1) * ROW_PX > element.scrollTop + height) element.scrollTop = (row + 1) * ROW_PX - height;
    const left = this.edges[column] - this.gutter;
    if (left < element.scrollLeft) element.scrollLeft = left;
    else if (this.edges[column + 1] > element.scrollLeft + element.clientWidth) {
      element.scrollLeft = Math.min(left, this.edges[column + 1] - element.clientWidth);
    }
    this.schedule();
  }

  /** Show the active cell in a dialog. */
  open() {
    const row = this.rows[this.active.row];
    if (row === undefined) return;
    const { text, note } = formatFullValue(row[this.active.column]);
    void showDialog(h('dialog', { class: 'value', 'aria-label': 'Value' },
      h('h2', {}, this.names[this.active.column], h('small', {}, `row ${this.active.row + 1}`)),
      h('pre', { tabIndex: 0 }, text), h('p', { class: 'note' }, note),
      closeButtons(h('button', { type: 'button', onclick: () => this.copy() }, 'Copy'))));
  }

  copy() {
    const row = this.rows[this.active.row];
    if (row === undefined) return;
    const { text, note } = formatFullValue(row[this.active.column]);
    const copied = navigator.clipboard?.writeText(text)
      ?? Promise.reject(new Error('the clipboard is available only over HTTPS or on localhost'));
    copied.then(() => note.startsWith('the first') && notice(`Copied ${note}.`, 'bad'))
      .catch((error) => notice(`Not copied: ${message(error)}.`, 'bad'));
  }
}

/** Estimate the width of a string in characters, allowing for wide CJK characters. @param {string} text */
function displayWidth(text) {
  let width = 0;
  for (const char of text.slice(0, 60)) width += (char.codePointAt(0) ?? 0) > 0x2e80 ? 1.8 : 1;
  return width;
}

/** Measure the width of one character in an element's font. @param {HTMLElement} element */
function charWidth(element) {
  const context = element.isConnected ? document.createElement('canvas').getContext('2d') : null;
  if (context === null) return null;
  const { fontSize, fontFamily } = getComputedStyle(element);
  context.font = `${fontSize} ${fontFamily}`;
  return context.measureText('0'.repeat(50)).width / 50;
}

// Formatting of values.

/** @typedef {null | number | string | {int: string} | {real: string} | {text: string, length: number} | {blob: string, length: number}} Cell */
/** @typedef {{text: string, kind: 'null' | 'number' | 'text' | 'blob'}} FormattedCell */

/** Maximum number of characters to show in a cell. Enter opens the full value. */
const MAX_CELL_LENGTH = 300;
const MAX_HEX_LENGTH = 24;

/** Format a value as a single line for the grid. @param {Cell} cell @returns {FormattedCell} */
function formatCell(cell) {
  if (cell === null || cell === undefined) return { text: 'NULL', kind: 'null' };
  if (typeof cell === 'number') return { text: String(cell), kind: 'number' };
  if (typeof cell === 'string') return { text: line(cell), kind: 'text' };
  if ('int' in cell) return { text: cell.int, kind: 'number' };
  if ('real' in cell) return { text: cell.real, kind: 'number' };
  if ('blob' in cell) {
    const hex = toHex(cell.blob);
    const cut = hex.length > MAX_HEX_LENGTH || 2 * cell.length > hex.length;
    return { text: `x'${hex.slice(0, MAX_HEX_LENGTH)}${cut ? '…' : ''}' ${bytes(cell.length)}`, kind: 'blob' };
  }
  return { text: `${count(cell.length)} characters: ${line(cell.text)}`, kind: 'text' };
}

/** @param {string} text */
function line(text) {
  const cut = text.length > MAX_CELL_LENGTH ? `${text.slice(0, MAX_CELL_LENGTH)}…` : text;
  return cut.replaceAll('\r\n', '↵').replaceAll('\n', '↵').replaceAll('\r', '↵').replaceAll('\t', '⇥').replaceAll('\0', '␀');
}

/** Format a value for the detail dialog, with a note about its length. @param {Cell} cell @returns {{text: string, note: string}} */
function formatFullValue(cell) {
  if (cell === null || typeof cell === 'number') return { text: formatCell(cell).text, note: '' };
  if (typeof cell === 'string') return { text: cell, note: `${count([...cell].length)} characters` };
  if ('blob' in cell) {
    const hex = toHex(cell.blob);
    const all = 2 * cell.length <= hex.length;
    const note = all ? bytes(cell.length) : `the first ${hex.length / 2} of ${count(cell.length)} bytes; export the result to get the full value`;
    return { text: (hex.match(/.{1,32}/g) ?? []).map(hexLine).join('\n'), note };
  }
  if ('text' in cell) {
    return { text: cell.text, note: `the first ${count([...cell.text].length)} of ${count(cell.length)} characters; export the result to get the full value` };
  }
  return { text: formatCell(cell).text, note: '' };
}

/** Format up to 16 bytes as one line of a hex dump. @param {string} hex @param {number} at the line number */
function hexLine(hex, at) {
  const pairs = hex.match(/../g) ?? [];
  const chars = pairs.map((pair) => {
    const code = parseInt(pair, 16);
    return code >= 32 && code < 127 ? String.fromCharCode(code) : '·';
  }).join('');
  return `${(16 * at).toString(16).padStart(4, '0')}  ${pairs.join(' ').padEnd(47)}  ${chars}`;
}

/** @param {string} base64 */
function toHex(base64) {
  return [...atob(base64)].map((byte) => byte.charCodeAt(0).toString(16).padStart(2, '0')).join('');
}

// Export of a complete result. The data is collected in blobs, outside the JavaScript heap.

const CHUNK_BYTES = 4 << 20;

/**
 * @param {'csv' | 'json'} format
 * @param {object} query `sql`, `parameters`, `consistency`
 * @param {HTMLElement} progress a container for the progress text and the Stop button
 */
export async function exportResult(format, query, progress) {
  const controller = new AbortController();
  const text = h('span', {}, `Exporting as ${format} …`);
  progress.replaceChildren(text, h('button', { class: 'small', onclick: () => controller.abort() }, 'Stop'));
  progress.hidden = false;
  try {
    const response = await send('POST', 'export', { ...query, format }, controller.signal);
    const file = await readFile(response, (size) => setText(text, `Exporting as ${format}: ${bytes(size)}`));
    const url = URL.createObjectURL(file);
    download(url, `result.${format}`);
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
    notice(`Exported ${bytes(file.size)} as result.${format}.`);
  } catch (error) {
    if (!controller.signal.aborted) notice(`The export failed: ${message(error)}`, 'bad');
  } finally {
    progress.hidden = true;
  }
}

/** Read a response into a blob, which the browser can spill to disk. @param {Response} response @param {(size: number) => void} onProgress */
async function readFile(response, onProgress) {
  const type = response.headers.get('Content-Type') ?? 'application/octet-stream';
  const reader = /** @type {ReadableStream<Uint8Array<ArrayBuffer>>} */ (response.body).getReader();
  /** @type {Blob[]} */
  const chunks = [];
  /** @type {Uint8Array<ArrayBuffer>[]} */
  let pending = [];
  let pendingBytes = 0;
  let size = 0;
  for (;;) {
    const { value, done } = await reader.read();
    if (value) {
      pending.push(value);
      pendingBytes += value.length;
      size += value.length;
    }
    if (pendingBytes > CHUNK_BYTES || done) {
      chunks.push(new Blob(pending));
      pending = [];
      pendingBytes = 0;
      onProgress(size);
    }
    if (done) return new Blob(chunks, { type });
  }
}
