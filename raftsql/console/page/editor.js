// @ts-check
/**
 * The SQL field: colours, completion and tokens.
 *
 * It is a textarea with invisible letters over the same text in colours. Selection, undo and screen
 * readers work as in any field.
 */

import { fill, h, setText } from './dom.js';

export class Editor {
  /**
   * @param {Catalogue} catalogue
   * @param {() => void} onChange
   * @param {(by: number) => void} onHistory asks for an earlier (1) or a later (-1) statement
   */
  constructor(catalogue, onChange, onHistory) {
    this.onChange = onChange;
    this.onHistory = onHistory;
    /** @type {Mark[]} */
    this.marks = [];
    this.inserting = false;
    this.field = h('textarea', {
      class: 'text', id: 'sql', 'aria-label': 'SQL', spellcheck: 'false', autocomplete: 'off',
      autocapitalize: 'off', wrap: 'off', rows: 6,
      placeholder: 'SELECT …    Ctrl-Enter runs it',
      oninput: () => this.inserting || this.changed(), onscroll: () => { this.syncScroll(); this.completion.close(); },
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.pressed(event),
    });
    this.code = h('code');
    this.numbers = h('pre', { class: 'numbers', 'aria-hidden': 'true' });
    this.shade = h('pre', { class: 'shade', 'aria-hidden': 'true' }, this.code);
    this.element = h('div', { class: 'editor' }, h('div', { class: 'frame' }, this.numbers, this.shade, this.field));
    this.completion = new Completion(this, catalogue);
    this.element.append(this.completion.element);
    this.draw();
  }

  get text() {
    return this.field.value;
  }

  /** The selection if there is one, else all; and where it starts. @returns {{sql: string, start: number}} */
  get chosen() {
    const { selectionStart, selectionEnd, value } = this.field;
    const some = value.slice(selectionStart, selectionEnd);
    return some.trim() ? { sql: some, start: selectionStart } : { sql: value, start: 0 };
  }

  /** Replace the text, so that it can be undone. @param {string} text */
  replace(text) {
    this.field.focus();
    this.field.select();
    this.insert(text);
    this.field.setSelectionRange(text.length, text.length);
  }

  /** Type a text where the cursor is. @param {string} text */
  insert(text) {
    // Browsers fire an event for each line; the text is handled once, at the end.
    this.inserting = true;
    // The one way that keeps the field's undo; deprecated, and without a successor.
    if (!document.execCommand('insertText', false, text)) {
      const { selectionStart, selectionEnd } = this.field;
      this.field.setRangeText(text, selectionStart, selectionEnd, 'end');
    }
    this.inserting = false;
    this.changed();
  }

  /** @param {string} text */
  restore(text) {
    this.field.value = text;
    this.draw();
  }

  changed() {
    this.marks = [];
    this.draw();
    this.completion.offer(LETTERS_MIN);
    this.onChange();
  }

  /** @param {Mark[]} marks */
  mark(marks) {
    if (marks.length === 0 && this.marks.length === 0) return;
    this.marks = marks;
    this.draw();
  }

  /** @param {number} at */
  goTo(at) {
    this.field.focus();
    this.field.setSelectionRange(at, at);
    const line = this.text.slice(0, at).split('\n').length - 1;
    const height = this.field.scrollHeight / Math.max(this.text.split('\n').length, 1);
    if (line * height < this.field.scrollTop || (line + 2) * height > this.field.scrollTop + this.field.clientHeight) {
      this.field.scrollTop = Math.max(0, (line - 2) * height);
    }
  }

  draw() {
    // A last line without letters has no height unless something is in it.
    fill(this.code, coloured(this.text, this.marks), '\n');
    const lines = this.text.split('\n').length;
    setText(this.numbers, Array.from({ length: lines }, (_, at) => at + 1).join('\n'));
    this.syncScroll();
  }

  /** Scroll the coloured text and the line numbers with the field. */
  syncScroll() {
    this.shade.scrollTop = this.field.scrollTop;
    this.shade.scrollLeft = this.field.scrollLeft;
    this.numbers.scrollTop = this.field.scrollTop;
  }

  /** The position of a character on the page. @param {number} at @returns {DOMRect} */
  rectOf(at) {
    const walker = document.createTreeWalker(this.code, NodeFilter.SHOW_TEXT);
    let left = at;
    for (let node = walker.nextNode(); node !== null; node = walker.nextNode()) {
      const length = node.textContent?.length ?? 0;
      if (left < length) {
        const range = document.createRange();
        range.setStart(node, left);
        range.setEnd(node, left + 1);
        return range.getBoundingClientRect();
      }
      left -= length;
    }
    return this.code.getBoundingClientRect();
  }

  /** @param {KeyboardEvent} event */
  pressed(event) {
    if (this.completion.pressed(event)) return event.preventDefault();
    const held = event.ctrlKey || event.metaKey;
    if (held && event.key === '/') this.comment();
    else if (event.altKey && event.key === 'ArrowUp') this.onHistory(1);
    else if (event.altKey && event.key === 'ArrowDown') this.onHistory(-1);
    else return;
    event.preventDefault();
  }

  /** Comment the lines of the selection out; in again, if all of them are. */
  comment() {
    const { selectionStart, selectionEnd, value } = this.field;
    const from = value.lastIndexOf('\n', selectionStart - 1) + 1;
    const after = value.indexOf('\n', Math.max(selectionEnd - 1, from));
    const to = after < 0 ? value.length : after;
    const lines = value.slice(from, to).split('\n');
    const out = lines.every((/** @type {string} */ line) => /^\s*--/.test(line) || !line.trim());
    const text = lines.map((/** @type {string} */ line) =>
      out ? line.replace(/^(\s*)-- ?/, '$1') : `-- ${line}`).join('\n');
    this.field.setSelectionRange(from, to);
    this.insert(text);
    this.field.setSelectionRange(from, from + text.length);
  }
}

// SQL in colours, as elements.

/** A longer text is shown plain: colouring it would make typing slow. */
const COLOURED_MAX = 60_000;

/** @typedef {{start: number, end: number, kind: 'error' | 'refused' | 'pinned'}} Mark offsets in UTF-16 units */

/**
 * @param {string} sql
 * @param {Mark[]} [marks]
 * @returns {(Node | string)[]}
 */
export function coloured(sql, marks = []) {
  const parts = sql.length > COLOURED_MAX
    ? [{ kind: 'space', start: 0, end: sql.length }] : tokens(sql);
  const edges = [...new Set(marks.flatMap(({ start, end }) => [start, end]))].sort((a, b) => a - b);
  /** @type {(Node | string)[]} */
  const out = [];
  for (const { kind, start, end } of parts) {
    const cuts = [start, ...edges.filter((edge) => edge > start && edge < end), end];
    for (let at = 0; at + 1 < cuts.length; at += 1) {
      const text = sql.slice(cuts[at], cuts[at + 1]);
      const mark = marks.find((each) => each.start <= cuts[at] && cuts[at + 1] <= each.end);
      const classes = [kind === 'space' || kind === 'name' ? '' : `t-${kind}`, mark ? `m-${mark.kind}` : '']
        .filter(Boolean).join(' ');
      out.push(classes ? h('span', { class: classes }, text) : text);
    }
  }
  return out;
}

/** A definition to read. @param {string} sql */
export function listing(sql) {
  return h('pre', { class: 'listing', tabIndex: 0 }, h('code', {}, coloured(sql)));
}

// Completion: tables after FROM, columns of the named tables, and words of SQL.

/** @typedef {{text: string, kind: string, aside: string}} Offer */
/** @typedef {import('./schema.js').Catalogue} Catalogue */

const SHOWN_MAX = 12;
/** Letters to type before completions appear by themselves. */
const LETTERS_MIN = 2;
const BEFORE_TABLE = new Set(['FROM', 'JOIN', 'INTO', 'UPDATE', 'TABLE', 'REFERENCES']);
/** Text further from the cursor than this is ignored. */
const NEAR = 20_000;

class Completion {
  /** @param {Editor} editor @param {Catalogue} catalogue */
  constructor(editor, catalogue) {
    this.editor = editor;
    this.catalogue = catalogue;
    /** @type {Offer[]} */
    this.offers = [];
    this.at = 0;
    this.from = 0;
    this.moved = false;
    this.element = h('ul', { class: 'offers', role: 'listbox', id: 'offers', hidden: true, 'aria-label': 'Completions' });
    const { field } = editor;
    field.setAttribute('aria-controls', 'offers');
    field.setAttribute('aria-autocomplete', 'list');
    field.addEventListener('blur', () => this.close());
    field.addEventListener('click', () => this.close());
  }

  /** Offer completions of the word at the cursor. @param {number} least the word's least length */
  offer(least) {
    const { field } = this.editor;
    const cursor = field.selectionStart;
    const near = Math.max(0, cursor - NEAR);
    const text = field.value.slice(near, cursor);
    const found = offersFor(text, field.value.slice(cursor, cursor + NEAR), this.catalogue, least);
    this.from = near + found.from;
    this.offers = found.offers.slice(0, SHOWN_MAX);
    const word = text.slice(found.from);
    if (this.offers.length === 0 || (this.offers.length === 1 && this.offers[0].text === word)) return this.close();
    this.at = 0;
    this.moved = false;
    this.element.hidden = false;
    this.draw();
    this.place();
  }

  draw() {
    fill(this.element, this.offers.map(({ text, kind, aside }, place) =>
      h('li', { role: 'option', id: `offer${place}`, 'aria-selected': String(place === this.at), class: `o-${kind}`,
        onmousedown: (/** @type {Event} */ event) => { event.preventDefault(); this.take(place); } },
      h('span', {}, text), h('small', {}, aside))));
    this.editor.field.setAttribute('aria-activedescendant', `offer${this.at}`);
    this.element.children[this.at]?.scrollIntoView({ block: 'nearest' });
  }

  place() {
    const letter = this.editor.rectOf(this.from);
    const box = this.editor.element.getBoundingClientRect();
    const left = Math.min(letter.left - box.left, box.width - this.element.offsetWidth - 8);
    this.element.style.left = `${Math.max(4, left)}px`;
    this.element.style.top = `${letter.bottom - box.top + 4}px`;
  }

  close() {
    if (this.element.hidden) return;
    this.element.hidden = true;
    this.editor.field.removeAttribute('aria-activedescendant');
  }

  /** @param {number} place */
  take(place) {
    const { field } = this.editor;
    const offer = this.offers[place];
    field.setSelectionRange(this.from, field.selectionStart);
    this.close();
    this.editor.insert(offer.text);
    this.close();
  }

  /** Whether a key was for the offers. @param {KeyboardEvent} event */
  pressed(event) {
    if (event.ctrlKey && event.key === ' ') {
      this.offer(0);
      return true;
    }
    if (this.element.hidden || event.ctrlKey || event.altKey || event.metaKey) return false;
    if (event.key === 'Escape') this.close();
    else if (event.key === 'ArrowDown') this.move(1);
    else if (event.key === 'ArrowUp') this.move(-1);
    else if (event.key === 'Tab' && !event.shiftKey) this.take(this.at);
    // Enter ends the line, unless an offer was chosen with the arrows.
    else if (event.key === 'Enter' && this.moved) this.take(this.at);
    else return false;
    event.stopPropagation();
    return true;
  }

  /** @param {number} by */
  move(by) {
    this.at = (this.at + by + this.offers.length) % this.offers.length;
    this.moved = true;
    this.draw();
  }
}

/**
 * @param {string} before the text before the cursor
 * @param {string} after
 * @param {Catalogue} catalogue
 * @param {number} least
 */
function offersFor(before, after, catalogue, least) {
  const all = tokens(before);
  const statement = all.slice(all.findLastIndex(({ text }) => text === ';') + 1);
  const last = statement.at(-1);
  const nothing = { from: before.length, offers: [] };
  if (last && ['comment', 'text', 'number', 'parameter'].includes(last.kind)) return nothing;
  const begun = last && ['name', 'keyword', 'function'].includes(last.kind);
  const word = begun ? last.text : '';
  const from = before.length - word.length;
  const real = statement.filter(({ kind }) => kind !== 'space' && kind !== 'comment');
  const earlier = begun ? real.slice(0, -1) : real;
  const previous = earlier.at(-1);
  const rest = tokens(after.split(';')[0]).filter(({ kind }) => kind !== 'space');
  const tables = tablesIn([...real, ...rest], catalogue);
  /** @type {Offer[]} */
  let offers;
  if (previous?.text === '.') {
    const owner = earlier.at(-2);
    offers = owner ? columnsOf(bare(owner), tables, catalogue) : [];
  } else if (word.length < least) {
    return nothing;
  } else if (previous?.kind === 'keyword' && BEFORE_TABLE.has(previous.text.toUpperCase())) {
    offers = tableOffers(catalogue);
  } else {
    const names = [...new Set([...tables.values()])];
    offers = [...names.flatMap((name) => columnsOf(name, tables, catalogue)), ...words(word),
      ...tableOffers(catalogue)];
  }
  return { from, offers: fitting(offers, word) };
}

/** The tables that a statement names, by name and by alias. @param {Token[]} real @param {Catalogue} catalogue */
function tablesIn(real, catalogue) {
  /** @type {Map<string, string>} */
  const found = new Map();
  real.forEach((token, at) => {
    if (token.kind !== 'name' && token.kind !== 'quoted') return;
    const table = catalogue.find(bare(token));
    if (table === undefined || real[at - 1]?.text === '.') return;
    found.set(table.name.toLowerCase(), table.name);
    const next = real[at + 1];
    const alias = next?.text.toUpperCase() === 'AS' ? real[at + 2] : next;
    if (alias && (alias.kind === 'name' || alias.kind === 'quoted')) {
      found.set(bare(alias).toLowerCase(), table.name);
    }
  });
  return found;
}

/** @param {string} owner @param {Map<string, string>} tables @param {Catalogue} catalogue @returns {Offer[]} */
function columnsOf(owner, tables, catalogue) {
  const table = catalogue.find(tables.get(owner.toLowerCase()) ?? owner);
  return (table?.columns ?? []).map(({ name, type }) =>
    ({ text: quoted(name), kind: 'column', aside: `${table?.name} ${type ?? ''}`.trim() }));
}

/** @param {Catalogue} catalogue @returns {Offer[]} */
function tableOffers(catalogue) {
  return catalogue.tables.map(({ name, kind }) => ({ text: quoted(name), kind: 'table', aside: kind }));
}

/** Words of SQL, in the case of the typed letters. @param {string} begun @returns {Offer[]} */
function words(begun) {
  const small = begun !== '' && begun === begun.toLowerCase();
  return [
    ...[...keywords].map((word) => ({ text: small ? word.toLowerCase() : word, kind: 'keyword', aside: '' })),
    ...[...functions].map((name) => ({ text: `${name}(`, kind: 'function', aside: 'function' })),
  ];
}

/** @param {Offer[]} offers @param {string} word */
function fitting(offers, word) {
  const wanted = word.toLowerCase();
  const seen = new Set();
  return offers.filter(({ text }) => {
    const plain = text.replace(/^"/, '').toLowerCase();
    if (!plain.startsWith(wanted) || seen.has(text)) return false;
    seen.add(text);
    return true;
  });
}

// Tokens, as far as colours and completion need them. The node decides what SQL means.

/**
 * @typedef {'space' | 'comment' | 'text' | 'quoted' | 'parameter' | 'number' | 'keyword' | 'function' | 'name' | 'sign'} Kind
 */
/** @typedef {{kind: Kind, start: number, end: number, text: string}} Token */

const PARTS = new RegExp([
  String.raw`(?<space>\s+)`,
  String.raw`(?<comment>--[^\n]*|\/\*[^]*?(?:\*\/|$))`,
  String.raw`(?<text>[xX]?'(?:[^']|'')*(?:'|$))`,
  String.raw`(?<quoted>"(?:[^"]|"")*(?:"|$)|${'`'}(?:[^${'`'}]|${'``'})*(?:${'`'}|$)|\[[^\]]*(?:\]|$))`,
  String.raw`(?<parameter>\?\d*|[:@$][\p{L}_][\p{L}\p{N}_$]*)`,
  String.raw`(?<number>0[xX][0-9a-fA-F]+|(?:\d[\d_]*\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)`,
  String.raw`(?<word>[\p{L}_][\p{L}\p{N}_$]*)`,
  String.raw`(?<sign>[^])`,
].join('|'), 'yu');

/** SQLite's keywords and functions, which the node sends with the login. @type {Set<string>} */
let keywords = new Set();
/** @type {Set<string>} */
let functions = new Set();

/** @param {string[]} words @param {string[]} called */
export function setWords(words, called) {
  keywords = new Set(words);
  functions = new Set(called);
}

/** @param {string} sql @returns {Token[]} */
function tokens(sql) {
  /** @type {Token[]} */
  const found = [];
  PARTS.lastIndex = 0;
  for (let match = PARTS.exec(sql); match !== null && match[0] !== ''; match = PARTS.exec(sql)) {
    const text = match[0];
    const named = Object.entries(match.groups ?? {}).find(([, value]) => value !== undefined);
    const part = named?.[0] ?? 'sign';
    const start = match.index;
    const kind = part === 'word' ? wordKind(text, sql, start + text.length) : part;
    found.push({ kind: /** @type {Kind} */ (kind), start, end: start + text.length, text });
  }
  return found;
}

/** @param {string} word @param {string} sql @param {number} end @returns {Kind} */
function wordKind(word, sql, end) {
  const called = sql[end] === '(';
  if (called && functions.has(word.toLowerCase())) return 'function';
  return keywords.has(word.toUpperCase()) ? 'keyword' : 'name';
}

/** A name, quoted if a statement needs that. @param {string} name */
export function quoted(name) {
  const plain = /^[\p{L}_][\p{L}\p{N}_$]*$/u.test(name) && !keywords.has(name.toUpperCase());
  return plain ? name : `"${name.replaceAll('"', '""')}"`;
}

/** A name as the catalogue has it. @param {Token} token */
function bare({ kind, text }) {
  if (kind !== 'quoted') return text;
  const mark = text[0];
  const inside = text.slice(1, -1);
  return mark === '[' ? inside : inside.replaceAll(mark + mark, mark);
}

/** Convert an offset in code points, as the node counts, to JavaScript's. @param {string} text @param {number} points */
export function utf16Offset(text, points) {
  let at = 0;
  for (let left = points; left > 0 && at < text.length; left -= 1) {
    at += (text.codePointAt(at) ?? 0) > 0xffff ? 2 : 1;
  }
  return at;
}

/**
 * The parameters that a text has: names, or positions.
 * @param {string} sql
 */
export function parameters(sql) {
  const found = tokens(sql).filter(({ kind }) => kind === 'parameter').map(({ text }) => text);
  const names = [...new Set(found.filter((text) => text[0] !== '?').map((text) => text.slice(1)))];
  if (names.length > 0) return { named: true, names };
  let most = 0;
  for (const text of found) most = text === '?' ? most + 1 : Math.max(most, Number(text.slice(1)));
  return { named: false, names: Array.from({ length: Math.min(most, 999) }, (_, at) => `?${at + 1}`) };
}
