// @ts-check
/** Results of statements as tables, and their export to files. */

import { message, send } from './api.js';
import { bytes, closeButtons, count, download, fill, h, many, notice, seconds, setText, showDialog } from './dom.js';

/** So many rows of a run are kept on the page, and so many letters of JSON; then it is ended. */
const ROWS_MAX = 100_000;
const LETTERS_MAX = 96 << 20;
/** Tables of a run that are kept. */
const TABLES_MAX = 50;

/** @typedef {{number: number, sql: string, grid: Grid | null, done: string, running: boolean}} Answer */

export class Results {
  /** @type {Answer[]} */
  answers = [];
  rows = 0;
  letters = 0;
  statements = 0;
  changes = 0;
  began = 0;
  cancelling = false;

  constructor() {
    this.summary = h('p', { class: 'summary', role: 'status', 'aria-live': 'polite' });
    this.progress = h('p', { class: 'progress', 'aria-hidden': 'true' });
    this.trouble = h('div', { class: 'result-trouble', role: 'alert' });
    this.chips = h('div', { class: 'chips', role: 'group', 'aria-label': 'Answers of the statements' });
    this.place = h('div', { class: 'table-place' }, h('p', { class: 'empty hints' },
      h('kbd', {}, 'Ctrl Enter'), ' runs what is written or selected', h('br'), h('kbd', {}, 'Ctrl Space'), ' completes it', h('br'),
      h('kbd', {}, '?'), ' lists the other keys, outside the editor'));
    this.element = h('div', { class: 'results' }, this.trouble, this.chips, this.place);
    this.line = h('div', { class: 'line' }, this.progress, this.summary);
  }

  start() {
    this.answers = [];
    this.rows = this.letters = this.statements = this.changes = 0;
    this.cancelling = false;
    this.began = performance.now();
    fill(this.trouble);
    fill(this.chips);
    fill(this.place);
    setText(this.summary, '');
    this.progress.hidden = false;
    this.tick();
  }

  /** Show the progress. */
  tick() {
    const rows = this.rows ? ` · ${many(this.rows, 'row')}` : '';
    setText(this.progress, `${this.cancelling ? 'cancelling' : 'running'} ${((performance.now() - this.began) / 1000).toFixed(1)} s${rows}`);
  }

  /** Whether the page keeps no more rows. */
  get full() {
    return this.rows >= ROWS_MAX || this.letters >= LETTERS_MAX;
  }

  /**
   * Take one line of the node's response.
   * @param {any} line
   * @param {number} letters
   */
  take(line, letters) {
    this.letters += letters;
    if ('statement' in line) this.begin(line.statement, line.sql);
    else if ('columns' in line) this.columns(line.columns);
    else if ('rows' in line) this.more(line.rows);
    else if ('end' in line) this.ended(line.end);
  }

  /** @param {number} number @param {string} sql */
  begin(number, sql) {
    const answer = { number, sql, grid: null, done: '', running: true };
    this.answers.push(answer);
    return answer;
  }

  /** The statement that is being answered. @returns {Answer} */
  get current() {
    const last = this.answers.at(-1);
    return last?.running ? last : this.begin(this.statements, '');
  }

  /** @param {string[]} names */
  columns(names) {
    const answer = this.current;
    answer.grid = new Grid('Result', names);
    this.show(answer);
  }

  /** @param {Cell[][]} rows */
  more(rows) {
    const free = Math.max(0, ROWS_MAX - this.rows);
    this.current.grid?.add(rows.length > free ? rows.slice(0, free) : rows);
    this.rows += Math.min(rows.length, free);
  }

  /** @param {{rows: number, changes: number | null, seconds: number}} end */
  ended(end) {
    const answer = this.current;
    answer.running = false;
    this.statements += 1;
    this.changes += end.changes ?? 0;
    const changed = end.changes ? `${many(end.changes, 'row')} changed` : '';
    const had = answer.grid ? many(end.rows, 'row') : '';
    answer.done = `${[had, changed].filter(Boolean).join(', ') || 'done'} in ${seconds(end.seconds)}`;
    const tables = this.answers.filter(({ grid }) => grid !== null);
    if (answer.grid === null && this.answers.length > 1) this.answers.pop();
    else if (tables.length > TABLES_MAX) this.answers.splice(this.answers.indexOf(tables[0]), 1);
    this.drawChips();
  }

  /** @param {Answer} answer */
  show(answer) {
    fill(this.place, answer.grid?.element);
    answer.grid?.soon();
    this.drawChips();
  }

  drawChips() {
    const tables = this.answers.filter(({ grid }) => grid !== null);
    fill(this.chips, tables.length < 2 ? null : tables.map((answer) => h('button', {
      class: 'chip', 'aria-pressed': String(answer.grid?.element.isConnected), title: answer.sql.slice(0, 500),
      onclick: () => this.show(answer),
    }, h('b', {}, answer.number + 1), ` ${answer.sql.replace(/\s+/g, ' ').slice(0, 28)}`)));
  }

  /** The run has ended. @param {string} [why] if it did not end by itself */
  finish(why = '') {
    this.progress.hidden = true;
    const last = this.answers.at(-1);
    const several = this.statements > 1
      ? `${many(this.statements, 'statement')}, ${many(this.changes, 'row')} changed in ${seconds((performance.now() - this.began) / 1000)}` : '';
    setText(this.summary, why || several || last?.done || '');
    if (!this.place.hasChildNodes() && !this.trouble.hasChildNodes()) {
      fill(this.place, h('p', { class: 'empty' }, last?.done ?? 'Done.'));
    }
  }

  get fullMessage() {
    return this.rows >= ROWS_MAX
      ? `Stopped after ${count(this.rows)} rows: a page keeps no more. The result is longer; export has all of it.`
      : `Stopped after ${many(this.rows, 'row')}, which are all that this page can hold. Export has all of the result.`;
  }
}

// A table of which only the visible cells exist, so that 100,000 rows are as fast as ten.
//
// All rows have the same height, and the first rows decide the widths of the columns, so the position of a
// cell is arithmetic. Elements are reused for other rows.

const ROW_PX = 26;
const HEAD_PX = 28;
const SCROLLBAR_PX = 18;
/** The width of a character in the table's font; measured once a table is on the page. */
let letterPx = 7.6;
const WIDTH_PX = { least: 56, most: 380, padding: 22 };
/** Rows that decide how wide columns are. */
const SAMPLE_ROWS = 100;
/** Rows and columns drawn beyond the visible ones. */
const BEYOND = { rows: 6, columns: 2 };

export class Grid {
  /** @param {string} label @param {string[]} names */
  constructor(label, names) {
    this.names = names;
    /** @type {Cell[][]} */
    this.rows = [];
    /** @type {number[]} the left edge of each column, and the right of the last */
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
      onscroll: () => this.soon(),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.pressed(event),
      onclick: (/** @type {MouseEvent} */ event) => this.clicked(event),
      ondblclick: () => this.open(),
    }, this.head, this.body);
    new ResizeObserver(() => this.soon()).observe(this.element);
    this.measure();
  }

  /** @param {Cell[][]} rows */
  add(rows) {
    const few = this.rows.length < SAMPLE_ROWS;
    for (const row of rows) this.rows.push(row);
    if (few) this.measure();
    this.soon();
  }

  /** @param {Cell[][]} rows */
  replace(rows) {
    this.rows = rows;
    this.measure();
    this.soon();
  }

  /** Compute the widths of the columns. */
  measure() {
    letterPx = letterWidth(this.element) ?? letterPx;
    const sample = this.rows.slice(0, SAMPLE_ROWS);
    this.gutter = 28 + 8 * String(Math.max(this.rows.length, 1000)).length;
    let left = this.gutter;
    this.edges = [left];
    this.names.forEach((name, column) => {
      let letters = name.length + 1;
      for (const row of sample) letters = Math.max(letters, wide(brief(row[column]).text));
      const width = letters * letterPx + WIDTH_PX.padding;
      left += Math.round(Math.min(Math.max(width, WIDTH_PX.least), WIDTH_PX.most));
      this.edges.push(left);
    });
    this.drawn = '';
  }

  /** Draw with the next frame, once, however often it is asked for. */
  soon() {
    this.frame ||= requestAnimationFrame(() => {
      this.frame = 0;
      this.draw();
    });
  }

  draw() {
    const { scrollTop, scrollLeft, clientHeight, clientWidth } = this.element;
    const most = this.rows.length;
    const first = Math.max(0, Math.floor(scrollTop / ROW_PX) - BEYOND.rows);
    const last = Math.min(most, Math.ceil((scrollTop + clientHeight) / ROW_PX) + BEYOND.rows);
    const from = Math.max(0, this.edges.findIndex((edge) => edge > scrollLeft) - 1 - BEYOND.columns);
    let to = this.edges.findIndex((edge) => edge > scrollLeft + clientWidth);
    to = Math.min(this.names.length, (to < 0 ? this.names.length : to) + BEYOND.columns);
    const what = `${first} ${last} ${from} ${to} ${this.active.row} ${this.active.column} ${this.edges.length}`;
    this.body.style.height = `${most * ROW_PX}px`;
    const width = `${this.edges.at(-1)}px`;
    this.body.style.width = width;
    this.element.style.maxHeight = `${most * ROW_PX + HEAD_PX + SCROLLBAR_PX}px`;
    this.head.style.width = width;
    this.element.setAttribute('aria-rowcount', String(most + 1));
    if (what === this.drawn) return;
    this.drawn = what;
    this.drawHead(from, to);
    while (this.pool.length < last - first) this.pool.push(h('div', { class: 'grid-row', role: 'row' }));
    this.pool.length = Math.max(last - first, 0);
    for (let row = first; row < last; row += 1) this.drawRow(this.pool[row - first], row, from, to);
    // Rows that are inserted again lose their selection.
    if (this.body.children.length !== this.pool.length) this.body.replaceChildren(...this.pool);
  }

  /** @param {number} from @param {number} to */
  drawHead(from, to) {
    const corner = h('div', { class: 'cell row-number', role: 'columnheader' });
    corner.style.width = `${this.gutter}px`;
    fill(this.head, corner, this.names.slice(from, to).map((name, at) => {
      const cell = h('div', { class: 'cell', role: 'columnheader', title: name, 'aria-colindex': from + at + 1 }, name);
      this.put(cell, from + at);
      if (this.numeric(from + at)) cell.classList.add('c-number');
      return cell;
    }));
  }

  /** Whether a column's values are numbers, by the first that is there. @param {number} column */
  numeric(column) {
    const found = this.rows.slice(0, SAMPLE_ROWS).find((row) => row[column] !== null);
    return found !== undefined && brief(found[column]).kind === 'number';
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
      const { text, kind } = brief(this.rows[row][column]);
      const active = row === this.active.row && column === this.active.column;
      cell.className = `cell c-${kind}${active ? ' active' : ''}`;
      if (cell.textContent !== text) cell.textContent = text;
      cell.setAttribute('aria-colindex', String(column + 1));
      if (active) {
        cell.id = 'active-cell';
        this.element.setAttribute('aria-activedescendant', cell.id);
      } else if (cell.id) cell.removeAttribute('id');
      this.put(cell, column);
    }
  }

  /** @param {HTMLElement} cell @param {number} column */
  put(cell, column) {
    cell.style.left = `${this.edges[column]}px`;
    cell.style.width = `${this.edges[column + 1] - this.edges[column]}px`;
  }

  /** @param {MouseEvent} event */
  clicked(event) {
    const cell = /** @type {HTMLElement} */ (event.target).closest('.grid-row .cell');
    const row = Number(cell?.parentElement?.getAttribute('aria-rowindex')) - 2;
    const column = Number(cell?.getAttribute('aria-colindex')) - 1;
    if (cell && row >= 0 && column >= 0) this.go(row, column);
  }

  /** @param {KeyboardEvent} event */
  pressed(event) {
    const { row, column } = this.active;
    const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_PX) - 2);
    const held = event.ctrlKey || event.metaKey;
    if (held && event.key === 'c') return this.copy();
    switch (event.key) {
      case 'ArrowDown': this.go(row + 1, column); break;
      case 'ArrowUp': this.go(row - 1, column); break;
      case 'ArrowRight': this.go(row, column + 1); break;
      case 'ArrowLeft': this.go(row, column - 1); break;
      case 'PageDown': this.go(row + page, column); break;
      case 'PageUp': this.go(row - page, column); break;
      case 'Home': this.go(held ? 0 : row, 0); break;
      case 'End': this.go(held ? this.rows.length - 1 : row, this.names.length - 1); break;
      case 'Enter': this.open(); break;
      default: return;
    }
    event.preventDefault();
  }

  /** Make a cell the active one, and bring it into view. @param {number} row @param {number} column */
  go(row, column) {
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
    this.soon();
  }

  /** Show the active cell in a dialog. */
  open() {
    const row = this.rows[this.active.row];
    if (row === undefined) return;
    const { text, note } = whole(row[this.active.column]);
    void showDialog(h('dialog', { class: 'value', 'aria-label': 'Value' },
      h('h2', {}, this.names[this.active.column], h('small', {}, `row ${this.active.row + 1}`)),
      h('pre', { tabIndex: 0 }, text), h('p', { class: 'note' }, note),
      closeButtons(h('button', { type: 'button', onclick: () => this.copy() }, 'Copy'))));
  }

  copy() {
    const row = this.rows[this.active.row];
    if (row === undefined) return;
    const { text, note } = whole(row[this.active.column]);
    const copied = navigator.clipboard?.writeText(text)
      ?? Promise.reject(new Error('a browser lends its clipboard to pages over TLS, or of its own machine'));
    copied.then(() => note.startsWith('the first') && notice(`Copied ${note}.`, 'bad'))
      .catch((error) => notice(`Not copied: ${message(error)}.`, 'bad'));
  }
}

/** The width of a text in characters; those of some scripts are twice as wide. @param {string} text */
function wide(text) {
  let width = 0;
  for (const letter of text.slice(0, 60)) width += (letter.codePointAt(0) ?? 0) > 0x2e80 ? 1.8 : 1;
  return width;
}

/** The width of a character in an element's font. @param {HTMLElement} element */
function letterWidth(element) {
  const pen = element.isConnected ? document.createElement('canvas').getContext('2d') : null;
  if (pen === null) return null;
  const { fontSize, fontFamily } = getComputedStyle(element);
  pen.font = `${fontSize} ${fontFamily}`;
  return pen.measureText('0'.repeat(50)).width / 50;
}

// Values as text. None can be taken for another one.

/** @typedef {null | number | string | {int: string} | {real: string} | {text: string, length: number} | {blob: string, length: number}} Cell */
/** @typedef {{text: string, kind: 'null' | 'number' | 'text' | 'blob'}} Shown */

/** Characters of a value in a table; Enter shows the rest. */
const SHOWN_MAX = 300;
const HEX_SHOWN_MAX = 24;

/** One line for a table. @param {Cell} cell @returns {Shown} */
function brief(cell) {
  if (cell === null || cell === undefined) return { text: 'NULL', kind: 'null' };
  if (typeof cell === 'number') return { text: String(cell), kind: 'number' };
  if (typeof cell === 'string') return { text: line(cell), kind: 'text' };
  if ('int' in cell) return { text: cell.int, kind: 'number' };
  if ('real' in cell) return { text: cell.real, kind: 'number' };
  if ('blob' in cell) {
    const hex = inHex(cell.blob);
    const cut = hex.length > HEX_SHOWN_MAX || 2 * cell.length > hex.length;
    return { text: `x'${hex.slice(0, HEX_SHOWN_MAX)}${cut ? '…' : ''}' ${bytes(cell.length)}`, kind: 'blob' };
  }
  return { text: `${count(cell.length)} characters: ${line(cell.text)}`, kind: 'text' };
}

/** @param {string} text */
function line(text) {
  const cut = text.length > SHOWN_MAX ? `${text.slice(0, SHOWN_MAX)}…` : text;
  return cut.replaceAll('\r\n', '↵').replaceAll('\n', '↵').replaceAll('\r', '↵').replaceAll('\t', '⇥').replaceAll('\0', '␀');
}

/** A value as far as the page has it, with a note on its length. @param {Cell} cell @returns {{text: string, note: string}} */
function whole(cell) {
  if (cell === null || typeof cell === 'number') return { text: brief(cell).text, note: '' };
  if (typeof cell === 'string') return { text: cell, note: `${count([...cell].length)} characters` };
  if ('blob' in cell) {
    const hex = inHex(cell.blob);
    const all = 2 * cell.length <= hex.length;
    const note = all ? bytes(cell.length) : `the first ${hex.length / 2} of ${count(cell.length)} bytes; export has all of it`;
    return { text: (hex.match(/.{1,32}/g) ?? []).map(hexLine).join('\n'), note };
  }
  if ('text' in cell) {
    return { text: cell.text, note: `the first ${count([...cell.text].length)} of ${count(cell.length)} characters; export has all of it` };
  }
  return { text: brief(cell).text, note: '' };
}

/** Sixteen bytes, as hex and as letters. @param {string} hex @param {number} at */
function hexLine(hex, at) {
  const pairs = hex.match(/../g) ?? [];
  const letters = pairs.map((pair) => {
    const code = parseInt(pair, 16);
    return code >= 32 && code < 127 ? String.fromCharCode(code) : '·';
  }).join('');
  return `${(16 * at).toString(16).padStart(4, '0')}  ${pairs.join(' ').padEnd(47)}  ${letters}`;
}

/** @param {string} base64 */
function inHex(base64) {
  return [...atob(base64)].map((byte) => byte.charCodeAt(0).toString(16).padStart(2, '0')).join('');
}

// Export: a whole result as a file. It goes to the browser's storage, not to the page's memory.

const PIECE_BYTES = 4 << 20;

/**
 * @param {'csv' | 'json'} format
 * @param {object} query `sql`, `parameters`, `consistency`
 * @param {HTMLElement} progress shows the size so far, and a button to stop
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
    if (!controller.signal.aborted) notice(`The export ended: ${message(error)}`, 'bad');
  } finally {
    progress.hidden = true;
  }
}

/** A blob of pieces: browsers put large ones on disk. @param {Response} response @param {(size: number) => void} onProgress */
async function readFile(response, onProgress) {
  const type = response.headers.get('Content-Type') ?? 'application/octet-stream';
  const reader = /** @type {ReadableStream<Uint8Array<ArrayBuffer>>} */ (response.body).getReader();
  /** @type {Blob[]} */
  const pieces = [];
  /** @type {Uint8Array<ArrayBuffer>[]} */
  let waiting = [];
  let waits = 0;
  let size = 0;
  for (;;) {
    const { value, done } = await reader.read();
    if (value) {
      waiting.push(value);
      waits += value.length;
      size += value.length;
    }
    if (waits > PIECE_BYTES || done) {
      pieces.push(new Blob(waiting));
      waiting = [];
      waits = 0;
      onProgress(size);
    }
    if (done) return new Blob(pieces, { type });
  }
}
