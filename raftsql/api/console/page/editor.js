// @ts-check
/**
 * The SQL editor, with syntax highlighting and completion.
 *
 * The editor is a textarea with transparent text, placed over a highlighted copy of that text. Selection,
 * undo and screen readers therefore work as they do in any textarea.
 */

import { fill, h, setText } from './dom.js';

export class Editor {
  /**
   * @param {Catalog} catalog
   * @param {() => void} onChange
   * @param {(by: number) => void} onHistory called to load an earlier (1) or a later (-1) statement
   */
  constructor(catalog, onChange, onHistory) {
    this.onChange = onChange;
    this.onHistory = onHistory;
    /** @type {Mark[]} */
    this.marks = [];
    this.inserting = false;
    this.field = h('textarea', {
      class: 'text', id: 'sql', 'aria-label': 'SQL', spellcheck: 'false', autocomplete: 'off',
      autocapitalize: 'off', wrap: 'off', rows: 6,
      placeholder: 'SELECT …    (Ctrl-Enter to run)',
      oninput: () => this.inserting || this.changed(), onscroll: () => { this.syncScroll(); this.completion.close(); },
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.onKeyDown(event),
    });
    this.code = h('code');
    this.numbers = h('pre', { class: 'numbers', 'aria-hidden': 'true' });
    this.highlightLayer = h('pre', { class: 'highlight', 'aria-hidden': 'true' }, this.code);
    this.element = h('div', { class: 'editor' }, h('div', { class: 'frame' }, this.numbers, this.highlightLayer, this.field));
    this.completion = new Completion(this, catalog);
    this.element.append(this.completion.element);
    this.draw();
  }

  get text() {
    return this.field.value;
  }

  /** The selected text and its offset, or the whole text if nothing is selected. @returns {{sql: string, start: number}} */
  get selection() {
    const { selectionStart, selectionEnd, value } = this.field;
    const selected = value.slice(selectionStart, selectionEnd);
    return selected.trim() ? { sql: selected, start: selectionStart } : { sql: value, start: 0 };
  }

  /** Replace the whole text as an edit that can be undone. @param {string} text */
  replace(text) {
    this.field.focus();
    this.field.select();
    this.insert(text);
    this.field.setSelectionRange(text.length, text.length);
  }

  /** Insert text at the cursor. @param {string} text */
  insert(text) {
    // Browsers fire one input event per line. Ignore them, and handle the change once at the end.
    this.inserting = true;
    // execCommand is deprecated, but no other API preserves the undo history.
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
    this.completion.offer(MIN_PREFIX_LENGTH);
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
    // Append a newline, because an empty last line would otherwise have no height.
    fill(this.code, highlight(this.text, this.marks), '\n');
    const lines = this.text.split('\n').length;
    setText(this.numbers, Array.from({ length: lines }, (_, at) => at + 1).join('\n'));
    this.syncScroll();
  }

  /** Scroll the highlighted text and the line numbers along with the textarea. */
  syncScroll() {
    this.highlightLayer.scrollTop = this.field.scrollTop;
    this.highlightLayer.scrollLeft = this.field.scrollLeft;
    this.numbers.scrollTop = this.field.scrollTop;
  }

  /** Return the bounding box of the character at an offset. @param {number} at @returns {DOMRect} */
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
  onKeyDown(event) {
    if (this.completion.onKeyDown(event)) return event.preventDefault();
    const modifier = event.ctrlKey || event.metaKey;
    if (modifier && event.key === '/') this.comment();
    else if (event.altKey && event.key === 'ArrowUp') this.onHistory(1);
    else if (event.altKey && event.key === 'ArrowDown') this.onHistory(-1);
    else return;
    event.preventDefault();
  }

  /** Comment out the selected lines, or uncomment them if they are all comments. */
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

// Syntax highlighting.

/** Maximum length of text to highlight. Highlighting more would make typing slow. */
const MAX_HIGHLIGHT_LENGTH = 60_000;

/** @typedef {{start: number, end: number, kind: 'error' | 'rejected' | 'pinned'}} Mark offsets in UTF-16 units */

/**
 * @param {string} sql
 * @param {Mark[]} [marks]
 * @returns {(Node | string)[]}
 */
export function highlight(sql, marks = []) {
  const parts = sql.length > MAX_HIGHLIGHT_LENGTH
    ? [{ kind: 'space', start: 0, end: sql.length }] : tokens(sql);
  const edges = [...new Set(marks.flatMap(({ start, end }) => [start, end]))].sort((a, b) => a - b);
  /** @type {(Node | string)[]} */
  const out = [];
  for (const { kind, start, end } of parts) {
    const cuts = [start, ...edges.filter((edge) => edge > start && edge < end), end];
    for (let at = 0; at + 1 < cuts.length; at += 1) {
      const text = sql.slice(cuts[at], cuts[at + 1]);
      const mark = marks.find((candidate) => candidate.start <= cuts[at] && cuts[at + 1] <= candidate.end);
      const classes = [kind === 'space' || kind === 'name' ? '' : `t-${kind}`, mark ? `m-${mark.kind}` : '']
        .filter(Boolean).join(' ');
      out.push(classes ? h('span', { class: classes }, text) : text);
    }
  }
  return out;
}

/** Create a read-only, highlighted code block. @param {string} sql */
export function listing(sql) {
  return h('pre', { class: 'listing', tabIndex: 0 }, h('code', {}, highlight(sql)));
}

// Completion of table names, column names, keywords and functions.

/** @typedef {{text: string, kind: string, detail: string}} Suggestion */
/** @typedef {import('./schema.js').Catalog} Catalog */

const MAX_SUGGESTIONS = 12;
/** Number of characters after which suggestions appear automatically. */
const MIN_PREFIX_LENGTH = 2;
const BEFORE_TABLE = new Set(['FROM', 'JOIN', 'INTO', 'UPDATE', 'TABLE', 'REFERENCES']);
/** Number of characters on each side of the cursor that completion examines. */
const CONTEXT_LENGTH = 20_000;

class Completion {
  /** @param {Editor} editor @param {Catalog} catalog */
  constructor(editor, catalog) {
    this.editor = editor;
    this.catalog = catalog;
    /** @type {Suggestion[]} */
    this.suggestions = [];
    this.at = 0;
    this.from = 0;
    this.moved = false;
    this.element = h('ul', { class: 'suggestions', role: 'listbox', id: 'suggestions', hidden: true, 'aria-label': 'Completions' });
    const { field } = editor;
    field.setAttribute('aria-controls', 'suggestions');
    field.setAttribute('aria-autocomplete', 'list');
    field.addEventListener('blur', () => this.close());
    field.addEventListener('click', () => this.close());
  }

  /** Show suggestions for the word at the cursor. @param {number} minLength the minimum length of the word */
  offer(minLength) {
    const { field } = this.editor;
    const cursor = field.selectionStart;
    const near = Math.max(0, cursor - CONTEXT_LENGTH);
    const text = field.value.slice(near, cursor);
    const result = suggestionsFor(text, field.value.slice(cursor, cursor + CONTEXT_LENGTH), this.catalog, minLength);
    this.from = near + result.from;
    this.suggestions = result.suggestions.slice(0, MAX_SUGGESTIONS);
    const word = text.slice(result.from);
    if (this.suggestions.length === 0 || (this.suggestions.length === 1 && this.suggestions[0].text === word)) return this.close();
    this.at = 0;
    this.moved = false;
    this.element.hidden = false;
    this.draw();
    this.place();
  }

  draw() {
    fill(this.element, this.suggestions.map(({ text, kind, detail }, place) =>
      h('li', { role: 'option', id: `suggestion${place}`, 'aria-selected': String(place === this.at), class: `o-${kind}`,
        onmousedown: (/** @type {Event} */ event) => { event.preventDefault(); this.accept(place); } },
      h('span', {}, text), h('small', {}, detail))));
    this.editor.field.setAttribute('aria-activedescendant', `suggestion${this.at}`);
    this.element.children[this.at]?.scrollIntoView({ block: 'nearest' });
  }

  place() {
    const charBox = this.editor.rectOf(this.from);
    const box = this.editor.element.getBoundingClientRect();
    const left = Math.min(charBox.left - box.left, box.width - this.element.offsetWidth - 8);
    this.element.style.left = `${Math.max(4, left)}px`;
    this.element.style.top = `${charBox.bottom - box.top + 4}px`;
  }

  close() {
    if (this.element.hidden) return;
    this.element.hidden = true;
    this.editor.field.removeAttribute('aria-activedescendant');
  }

  /** @param {number} place */
  accept(place) {
    const { field } = this.editor;
    const offer = this.suggestions[place];
    field.setSelectionRange(this.from, field.selectionStart);
    this.close();
    this.editor.insert(offer.text);
    this.close();
  }

  /** Handle a key for the suggestion list, and return whether it was consumed. @param {KeyboardEvent} event */
  onKeyDown(event) {
    if (event.ctrlKey && event.key === ' ') {
      this.offer(0);
      return true;
    }
    if (this.element.hidden || event.ctrlKey || event.altKey || event.metaKey) return false;
    if (event.key === 'Escape') this.close();
    else if (event.key === 'ArrowDown') this.move(1);
    else if (event.key === 'ArrowUp') this.move(-1);
    else if (event.key === 'Tab' && !event.shiftKey) this.accept(this.at);
    // Enter inserts a newline, unless the user has selected a suggestion with the arrow keys.
    else if (event.key === 'Enter' && this.moved) this.accept(this.at);
    else return false;
    event.stopPropagation();
    return true;
  }

  /** @param {number} by */
  move(by) {
    this.at = (this.at + by + this.suggestions.length) % this.suggestions.length;
    this.moved = true;
    this.draw();
  }
}

/**
 * @param {string} before the text before the cursor
 * @param {string} after
 * @param {Catalog} catalog
 * @param {number} minLength
 */
function suggestionsFor(before, after, catalog, minLength) {
  const all = tokens(before);
  const statement = all.slice(all.findLastIndex(({ text }) => text === ';') + 1);
  const last = statement.at(-1);
  const empty = { from: before.length, suggestions: [] };
  if (last && ['comment', 'text', 'number', 'parameter'].includes(last.kind)) return empty;
  const partial = last && ['name', 'keyword', 'function'].includes(last.kind);
  const word = partial ? last.text : '';
  const from = before.length - word.length;
  const significant = statement.filter(({ kind }) => kind !== 'space' && kind !== 'comment');
  const earlier = partial ? significant.slice(0, -1) : significant;
  const previous = earlier.at(-1);
  const rest = tokens(after.split(';')[0]).filter(({ kind }) => kind !== 'space');
  const tables = tablesIn([...significant, ...rest], catalog);
  /** @type {Suggestion[]} */
  let suggestions;
  if (previous?.text === '.') {
    const owner = earlier.at(-2);
    suggestions = owner ? columnsOf(unquote(owner), tables, catalog) : [];
  } else if (word.length < minLength) {
    return empty;
  } else if (previous?.kind === 'keyword' && BEFORE_TABLE.has(previous.text.toUpperCase())) {
    suggestions = tableSuggestions(catalog);
  } else {
    const names = [...new Set([...tables.values()])];
    suggestions = [...names.flatMap((name) => columnsOf(name, tables, catalog)), ...words(word),
      ...tableSuggestions(catalog)];
  }
  return { from, suggestions: matching(suggestions, word) };
}

/** Map the table names and aliases in a statement to their tables. @param {Token[]} significant @param {Catalog} catalog */
function tablesIn(significant, catalog) {
  /** @type {Map<string, string>} */
  const result = new Map();
  significant.forEach((token, at) => {
    if (token.kind !== 'name' && token.kind !== 'quoted') return;
    const table = catalog.find(unquote(token));
    if (table === undefined || significant[at - 1]?.text === '.') return;
    result.set(table.name.toLowerCase(), table.name);
    const next = significant[at + 1];
    const alias = next?.text.toUpperCase() === 'AS' ? significant[at + 2] : next;
    if (alias && (alias.kind === 'name' || alias.kind === 'quoted')) {
      result.set(unquote(alias).toLowerCase(), table.name);
    }
  });
  return result;
}

/** @param {string} owner @param {Map<string, string>} tables @param {Catalog} catalog @returns {Suggestion[]} */
function columnsOf(owner, tables, catalog) {
  const table = catalog.find(tables.get(owner.toLowerCase()) ?? owner);
  return (table?.columns ?? []).map(({ name, type }) =>
    ({ text: quoted(name), kind: 'column', detail: `${table?.name} ${type ?? ''}`.trim() }));
}

/** @param {Catalog} catalog @returns {Suggestion[]} */
function tableSuggestions(catalog) {
  return catalog.tables.map(({ name, kind }) => ({ text: quoted(name), kind: 'table', detail: kind }));
}

/** Return keywords and functions, matching the case of the prefix. @param {string} partial @returns {Suggestion[]} */
function words(partial) {
  const lowercase = partial !== '' && partial === partial.toLowerCase();
  return [
    ...[...keywords].map((word) => ({ text: lowercase ? word.toLowerCase() : word, kind: 'keyword', detail: '' })),
    ...[...functions].map((name) => ({ text: `${name}(`, kind: 'function', detail: 'function' })),
  ];
}

/** @param {Suggestion[]} suggestions @param {string} word */
function matching(suggestions, word) {
  const prefix = word.toLowerCase();
  const seen = new Set();
  return suggestions.filter(({ text }) => {
    const plain = text.replace(/^"/, '').toLowerCase();
    if (!plain.startsWith(prefix) || seen.has(text)) return false;
    seen.add(text);
    return true;
  });
}

// A simple tokenizer that is sufficient for highlighting and completion. The node does the real parsing.

/**
 * @typedef {'space' | 'comment' | 'text' | 'quoted' | 'parameter' | 'number' | 'keyword' | 'function' | 'name' | 'sign'} Kind
 */
/** @typedef {{kind: Kind, start: number, end: number, text: string}} Token */

const TOKEN_PATTERN = new RegExp([
  String.raw`(?<space>\s+)`,
  String.raw`(?<comment>--[^\n]*|\/\*[^]*?(?:\*\/|$))`,
  String.raw`(?<text>[xX]?'(?:[^']|'')*(?:'|$))`,
  String.raw`(?<quoted>"(?:[^"]|"")*(?:"|$)|${'`'}(?:[^${'`'}]|${'``'})*(?:${'`'}|$)|\[[^\]]*(?:\]|$))`,
  String.raw`(?<parameter>\?\d*|[:@$][\p{L}_][\p{L}\p{N}_$]*)`,
  String.raw`(?<number>0[xX][0-9a-fA-F]+|(?:\d[\d_]*\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)`,
  String.raw`(?<word>[\p{L}_][\p{L}\p{N}_$]*)`,
  String.raw`(?<sign>[^])`,
].join('|'), 'yu');

/** SQLite's keywords, which the node sends at login along with the function names. @type {Set<string>} */
let keywords = new Set();
/** @type {Set<string>} */
let functions = new Set();

/** @param {string[]} words @param {string[]} called */
export function setKeywords(words, called) {
  keywords = new Set(words);
  functions = new Set(called);
}

/** @param {string} sql @returns {Token[]} */
function tokens(sql) {
  /** @type {Token[]} */
  const result = [];
  TOKEN_PATTERN.lastIndex = 0;
  for (let match = TOKEN_PATTERN.exec(sql); match !== null && match[0] !== ''; match = TOKEN_PATTERN.exec(sql)) {
    const text = match[0];
    const named = Object.entries(match.groups ?? {}).find(([, value]) => value !== undefined);
    const part = named?.[0] ?? 'sign';
    const start = match.index;
    const kind = part === 'word' ? wordKind(text, sql, start + text.length) : part;
    result.push({ kind: /** @type {Kind} */ (kind), start, end: start + text.length, text });
  }
  return result;
}

/** @param {string} word @param {string} sql @param {number} end @returns {Kind} */
function wordKind(word, sql, end) {
  const called = sql[end] === '(';
  if (called && functions.has(word.toLowerCase())) return 'function';
  return keywords.has(word.toUpperCase()) ? 'keyword' : 'name';
}

/** Quote an identifier if necessary. @param {string} name */
export function quoted(name) {
  const plain = /^[\p{L}_][\p{L}\p{N}_$]*$/u.test(name) && !keywords.has(name.toUpperCase());
  return plain ? name : `"${name.replaceAll('"', '""')}"`;
}

/** Return an identifier without its quotes. @param {Token} token */
function unquote({ kind, text }) {
  if (kind !== 'quoted') return text;
  const mark = text[0];
  const inside = text.slice(1, -1);
  return mark === '[' ? inside : inside.replaceAll(mark + mark, mark);
}

/** Convert the node's offset in code points to UTF-16 units. @param {string} text @param {number} points */
export function utf16Offset(text, points) {
  let at = 0;
  for (let left = points; left > 0 && at < text.length; left -= 1) {
    at += (text.codePointAt(at) ?? 0) > 0xffff ? 2 : 1;
  }
  return at;
}

/**
 * Return the named or positional parameters of a statement.
 * @param {string} sql
 */
export function parameters(sql) {
  const result = tokens(sql).filter(({ kind }) => kind === 'parameter').map(({ text }) => text);
  const names = [...new Set(result.filter((text) => text[0] !== '?').map((text) => text.slice(1)))];
  if (names.length > 0) return { named: true, names };
  let highest = 0;
  for (const text of result) highest = text === '?' ? highest + 1 : Math.max(highest, Number(text.slice(1)));
  return { named: false, names: Array.from({ length: Math.min(highest, 999) }, (_, at) => `?${at + 1}`) };
}
