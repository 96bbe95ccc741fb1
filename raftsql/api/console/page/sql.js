// @ts-check
/** The SQL view, which runs, validates and explains statements, with parameters, transactions and history. */

import { ConnectionLost, lines, message, ApiError, request, send, sendBeacon, sleep, perDatabase } from './api.js';
import { fill, h, icon, saveSetting, notice, loadSetting, setText } from './dom.js';
import { highlight, Editor, parameters, utf16Offset } from './editor.js';
import { exportResult, Results } from './results.js';

/** @typedef {import('./editor.js').Mark} Mark */

const MAX_DRAFT_LENGTH = 1_000_000;
const CONSISTENCIES = {
  linearizable: 'Reads see every acknowledged write',
  quorum: 'Like linearizable, but checks with a majority instead of relying on clocks',
  session: 'Reads see your own writes and never go back in time',
  stale: "Reads return this node's data, which may be out of date",
};
/** Maximum time to wait for the node to confirm a cancellation. */
const CANCEL_MS = 15_000;
/** Delay before retrying the cancellation of a query that has not reached the node yet. */
const CANCEL_RETRY_MS = 100;
const TIMEOUT_SECONDS = 3600;
/** The label that precedes an error message, by error kind. @type {Record<string, string>} */
const KINDS = {
  gone: 'no response', cancelled: 'canceled', rejected: 'rejected', forbidden: 'permission denied', constraint: 'constraint',
  timeout: 'timeout', unavailable: 'unavailable', unknown: 'outcome unknown', expired: 'not logged in',
  login: 'not logged in', transaction_lost: 'transaction lost', serialization: 'conflict', too_stale: 'too stale', busy: 'busy',
};

export class SqlView {
  /** @param {import('./main.js').Me} me @param {import('./schema.js').Catalog} schema */
  constructor(me, schema) {
    this.name = 'sql';
    this.title = 'SQL';
    this.schema = schema;
    /** @type {{id: string, controller: AbortController, canceled: boolean} | null} */
    this.running = null;
    /** @type {Mark[]} */
    this.errorMarks = [];
    /** @type {Mark[]} */
    this.validationMarks = [];
    this.editor = new Editor(schema, () => this.edited(), (by) => this.step(by));
    this.history = new History(me.user, (sql) => this.open(sql));
    this.parameters = new Parameters();
    this.results = new Results();
    this.transaction = new Transaction((open) => this.element.classList.toggle('in-transaction', open));
    this.validator = new Validator(this.editor, (marks) => {
      this.validationMarks = marks;
      this.mark();
    });
    this.plan = h('div', { class: 'plan-container', hidden: true });
    this.history.element.hidden = true;
    this.exporting = h('p', { class: 'exporting', hidden: true });
    this.element = h('div', { class: 'view sql', onkeydown: (/** @type {KeyboardEvent} */ event) => this.onKeyDown(event) },
      this.toolbar(), this.editor.element, this.parameters.element, this.validator.element, this.tabs(),
      this.exporting, this.results.element, this.plan, this.history.element);
    this.restore();
  }

  toolbar() {
    this.runButton = h('button', { class: 'strong run', id: 'run', title: 'Ctrl-Enter', onclick: () => this.run() }, icon('run'), 'Run');
    this.cancelButton = h('button', { class: 'run', id: 'cancel', title: 'Esc', hidden: true, onclick: () => this.cancel() }, icon('stop'), 'Cancel');
    this.consistency = h('select', { id: 'consistency', onchange: () => this.chooseConsistency() },
      Object.keys(CONSISTENCIES).map((level) => h('option', {}, level)));
    this.consistency.value = loadSetting('consistency', 'linearizable');
    this.staleness = h('input', { class: 'staleness', inputmode: 'decimal', 'aria-label': 'Maximum staleness in seconds', placeholder: 'no limit', title: 'Maximum staleness in seconds' });
    this.chooseConsistency();
    return h('div', { class: 'toolbar', role: 'toolbar', 'aria-label': 'Statement' }, this.runButton, this.cancelButton,
      h('label', { class: 'inline' }, h('span', {}, 'Consistency'), this.consistency), this.staleness,
      h('span', { class: 'space' }), this.transaction.element);
  }

  chooseConsistency() {
    const level = /** @type {keyof typeof CONSISTENCIES} */ (this.consistency.value);
    this.staleness.hidden = level !== 'stale';
    this.consistency.title = CONSISTENCIES[level] ?? '';
    saveSetting('consistency', level);
  }

  tabs() {
    const tab = (/** @type {string} */ text, /** @type {() => void} */ onclick) =>
      h('button', { class: 'tab', 'aria-pressed': String(text === 'Result'), onclick }, text);
    this.tabButtons = {
      result: tab('Result', () => this.show('result')),
      plan: tab('Plan', () => this.explain()),
      history: tab('History', () => this.show('history')),
    };
    return h('div', { class: 'tabs' }, Object.values(this.tabButtons), this.results.line,
      h('span', { class: 'space' }),
      h('span', { class: 'visually-hidden', id: 'export' }, 'Export'),
      ['csv', 'json'].map((format) => h('button', { class: 'small export', 'aria-describedby': 'export',
        title: 'Run the statement again and download the full result',
        onclick: () => this.export(/** @type {'csv' | 'json'} */ (format)) }, icon('down'), format)));
  }

  edited() {
    const { text } = this.editor;
    this.errorMarks = [];
    this.parameters.follow(text);
    this.validator.schedule();
    this.mark();
    if (text.length < MAX_DRAFT_LENGTH) saveSetting(perDatabase('draft'), text, 'sessionStorage');
  }

  /** @param {KeyboardEvent} event */
  onKeyDown(event) {
    const modifier = event.ctrlKey || event.metaKey;
    if (modifier && event.key === 'Enter') void this.run();
    else if (modifier && event.shiftKey && event.key.toLowerCase() === 'e') void this.explain();
    else if (event.key === 'Escape' && this.running) void this.cancel();
    else return;
    event.preventDefault();
  }

  /** Restore the draft, which survives a page reload or a new login. */
  restore() {
    const text = loadSetting(perDatabase('draft'), '', 'sessionStorage');
    this.editor.restore(text);
    this.parameters.follow(text);
    if (text) this.validator.schedule();
  }

  onShow() {
    if (matchMedia('(hover: hover)').matches) this.editor.field.focus();
    this.validator.schedule();
  }

  /** @param {'result' | 'plan' | 'history'} name */
  show(name) {
    this.results.element.hidden = name !== 'result';
    this.plan.hidden = name !== 'plan';
    this.history.element.hidden = name !== 'history';
    if (name === 'history') this.history.draw();
    for (const [item, button] of Object.entries(this.tabButtons ?? {})) {
      button.setAttribute('aria-pressed', String(item === name));
    }
  }

  /** @param {string} sql */
  open(sql) {
    this.editor.replace(sql);
    this.show('result');
  }

  /** @param {number} by */
  step(by) {
    const text = this.history.step(by, this.editor.text);
    if (text !== null) this.editor.replace(text);
  }

  mark() {
    this.editor.mark([...this.errorMarks, ...this.validationMarks]);
  }

  /** Return the request body for running a statement. @param {string} sql */
  optionsOf(sql) {
    const stale = this.consistency.value === 'stale' && Number(this.staleness.value) > 0;
    return {
      sql,
      parameters: this.parameters.values(sql),
      consistency: this.consistency.value,
      max_staleness: stale ? Number(this.staleness.value) : null,
      transaction: this.transaction.id,
      timeout: TIMEOUT_SECONDS,
    };
  }

  async run() {
    const { sql, start } = this.editor.selection;
    if (this.running || !sql.trim()) return;
    const running = { id: randomId(), controller: new AbortController(), canceled: false };
    this.show('result');
    this.errorMarks = [];
    this.mark();
    this.history.add(sql.trim());
    this.setRunning(running);
    this.results.start();
    const timer = setInterval(() => this.results.tick(), 100);
    try {
      const body = { id: running.id, ...this.optionsOf(sql) };
      const response = await send('POST', 'query', body, running.controller.signal);
      this.results.finish(await this.read(response, running.id));
    } catch (error) {
      this.failed(error, sql, start, running.canceled);
    } finally {
      clearInterval(timer);
      this.setRunning(null);
      if (/\b(create|drop|alter)\b/i.test(sql)) void this.schema.refresh();
    }
  }

  /**
   * Display the lines of the response as they arrive.
   * @param {Response} response @param {string} id the query's ID
   * @returns {Promise<string>} the reason for stopping early, or an empty string
   */
  async read(response, id) {
    let yieldedAt = performance.now();
    for await (const [line, chars] of lines(response)) {
      const outcome = line.end ?? line.error;
      if (outcome !== undefined) this.transaction.setId(outcome.transaction);
      if (line.error) throw new ApiError(200, line.error);
      this.results.handleLine(line, chars);
      if (this.results.full && !line.end) {
        request('DELETE', `query/${id}`).catch(() => {});
        return this.results.fullMessage;
      }
      if (performance.now() - yieldedAt > 30) {
        await sleep(0);
        yieldedAt = performance.now();
      }
    }
    return '';
  }

  /** @param {SqlView['running']} running */
  setRunning(running) {
    this.running = running;
    this.runButton.hidden = running !== null;
    this.cancelButton.hidden = running === null;
    this.cancelButton.disabled = false;
    this.element.classList.toggle('running', running !== null);
  }

  /** Cancel the query on the node. If that fails, abort the HTTP request. */
  async cancel() {
    const { running } = this;
    if (running === null || running.canceled) return;
    running.canceled = true;
    this.cancelButton.disabled = true;
    this.results.canceling = true;
    this.results.tick();
    setTimeout(() => running.controller.abort(), CANCEL_MS);
    // The cancellation can reach the node before the query does, so retry until the node finds the query.
    while (this.running === running && !await this.requestCancel(running)) {
      await sleep(CANCEL_RETRY_MS);
    }
  }

  /** Request cancellation, and return false if it should be retried. @param {NonNullable<SqlView['running']>} running */
  async requestCancel(running) {
    try {
      await request('DELETE', `query/${running.id}`, undefined, running.controller.signal);
    } catch (error) {
      if (error instanceof ConnectionLost || (error instanceof ApiError && error.kind === 'not_found')) return false;
      running.controller.abort();
    }
    return true;
  }

  /** @param {unknown} error @param {string} sql @param {number} before @param {boolean} canceled */
  failed(error, sql, before, canceled) {
    const { errorBox } = this.results;
    const apiError = error instanceof ApiError ? error : null;
    const noResponse = error instanceof ConnectionLost || error instanceof DOMException;
    const kind = KINDS[apiError?.kind ?? (noResponse ? 'gone' : '')] ?? 'error';
    if (kind === KINDS.transaction_lost) this.transaction.setId(null);
    fill(errorBox, h('p', {}, h('span', { class: 'kind' }, kind), ' ',
      error instanceof DOMException ? 'the node did not confirm the cancellation in time' : message(error), ' ',
      apiError === null || apiError.start === null ? null : this.errorLocation(apiError, sql, before)),
    apiError?.hint ? h('p', { class: 'hint' }, apiError.hint) : null,
    error instanceof ConnectionLost ? h('p', { class: 'hint' }, 'If this was a write, it may have been applied. Check the data before retrying.') : null);
    this.results.finish(canceled ? 'Canceled.' : ' ');
  }

  /** Mark the error in the editor, and return a button that jumps to it. @param {ApiError} apiError @param {string} sql @param {number} before */
  errorLocation(apiError, sql, before) {
    const position = apiError.start ?? 0;
    const start = before + utf16Offset(sql, position);
    const end = before + utf16Offset(sql, apiError.end ?? position + 1);
    this.errorMarks = [{ start, end: Math.max(end, start + 1), kind: 'error' }];
    this.mark();
    const lines = this.editor.text.slice(0, start).split('\n');
    return h('button', { class: 'small', id: 'error-location', onclick: () => this.editor.goTo(start) },
      `line ${lines.length}, column ${[...lines.at(-1)].length + 1}`);
  }

  async explain() {
    this.show('plan');
    const { sql } = this.editor.selection;
    if (!sql.trim()) return fill(this.plan, h('p', { class: 'empty' }, 'Enter a query to see its plan.'));
    try {
      const { nodes } = await request('POST', 'plan', this.optionsOf(sql));
      fill(this.plan, tree(nodes));
    } catch (error) {
      fill(this.plan, h('p', { class: 'result-error' }, message(error)));
    }
  }

  /** Export a query's result. Writes are rejected, because exporting runs the statement again. @param {'csv' | 'json'} format */
  async export(format) {
    const { sql } = this.editor.selection;
    if (!sql.trim()) return;
    try {
      const { statements } = await request('POST', 'check', { sql });
      if (statements.length !== 1) return notice('Select a single statement to export.', 'bad');
      if (statements[0].kind !== 'read') return notice('Only queries can be exported, because exporting runs the statement again.', 'bad');
      await exportResult(format, this.optionsOf(sql), this.exporting);
    } catch (error) {
      notice(message(error), 'bad');
    }
  }
}

/** Return a random query ID, which is unique across tabs. */
function randomId() {
  return [...crypto.getRandomValues(new Uint8Array(12))].map((byte) => byte.toString(16).padStart(2, '0')).join('');
}

// The transaction indicator, with Begin, Commit and Roll back buttons.

class Transaction {
  /** @param {(open: boolean) => void} onChange */
  constructor(onChange) {
    this.onChange = onChange;
    /** @type {string | null} */
    this.id = null;
    this.beginning = false;
    this.since = 0;
    this.state = h('span', { class: 'state', role: 'status' });
    this.age = h('span', { class: 'age', 'aria-hidden': 'true' });
    this.element = h('div', { class: 'transaction', role: 'group', 'aria-label': 'Transaction' });
    setInterval(() => this.tick(), 1000);
    addEventListener('pagehide', () => this.abandon());
    this.draw();
  }

  tick() {
    if (this.id === null) return;
    const seconds = Math.floor((Date.now() - this.since) / 1000);
    setText(this.age, `${Math.floor(seconds / 60)}:${String(seconds % 60).padStart(2, '0')}`);
  }

  draw() {
    const open = this.id !== null;
    this.element.classList.toggle('open', open);
    setText(this.state, open ? 'in transaction' : 'no transaction');
    fill(this.element, this.state, this.age,
      open ? [h('button', { class: 'small', onclick: () => this.end('commit') }, 'Commit'),
        h('button', { class: 'small', onclick: () => this.end('rollback') }, 'Roll back')]
        : h('button', { class: 'small', title: 'Run the following statements in one transaction', onclick: () => this.begin() }, 'Begin'));
    setText(this.age, '');
    this.tick();
  }

  /** Set the ID of the open transaction, or null if there is none. @param {string | null} id */
  setId(id) {
    if (id === this.id) return;
    if (id !== null) this.since = Date.now();
    this.id = id;
    this.draw();
    this.onChange(id !== null);
  }

  /** Roll back when the page unloads, so that the transaction doesn't block other writers. */
  abandon() {
    if (this.id === null) return;
    sendBeacon(`transactions/${this.id}/rollback`);
    this.setId(null);
  }

  async begin() {
    if (this.beginning) return;
    this.beginning = true;
    try {
      this.setId((await request('POST', 'transactions')).transaction);
    } catch (error) {
      notice(`Cannot begin a transaction: ${message(error)}`, 'bad');
    } finally {
      this.beginning = false;
    }
  }

  /** @param {'commit' | 'rollback'} action */
  async end(action) {
    try {
      await request('POST', `transactions/${this.id}/${action}`);
      notice(action === 'commit' ? 'Committed.' : 'Rolled back.');
      this.setId(null);
    } catch (error) {
      notice(`${action === 'commit' ? 'Commit' : 'Rollback'} failed: ${message(error)}`, 'bad');
      // A constraint violation leaves the transaction open. Any other error response closes it.
      if (error instanceof ApiError && error.kind !== 'constraint') this.setId(null);
    }
  }
}

// Validation while typing, which shows whether each statement can be replicated and suggests alternatives.

const DEBOUNCE_MS = 350;
/** Delay before retrying if the node is busy or unreachable. */
const RETRY_MS = 2000;
/** Maximum length of SQL to validate while typing. */
const MAX_VALIDATED_LENGTH = 50_000;
const MAX_MESSAGES = 6;

/** @typedef {{start: number, end: number, text: string, reason: string, hint: string | null}} Span */
/** @typedef {{start: number, end: number, kind: string, status: 'deterministic' | 'pinned' | 'rejected', spans: Span[]}} Validated */

class Validator {
  /** @param {Editor} editor @param {(marks: Mark[]) => void} onMarks */
  constructor(editor, onMarks) {
    this.editor = editor;
    this.onMarks = onMarks;
    this.timer = 0;
    this.element = h('div', { class: 'validation', role: 'status', 'aria-live': 'polite' });
  }

  /** Validate the text once the user pauses typing. */
  schedule(ms = DEBOUNCE_MS) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.check(), ms);
  }

  async check() {
    const sql = this.editor.text;
    if (!sql.trim() || sql.length > MAX_VALIDATED_LENGTH) return this.show(sql, []);
    try {
      const { statements } = await request('POST', 'check', { sql });
      if (sql === this.editor.text) this.show(sql, statements);
    } catch (error) {
      if (sql !== this.editor.text) return;
      this.show(sql, []);
      if (error instanceof ConnectionLost || (error instanceof ApiError && error.status >= 429)) this.schedule(RETRY_MS);
    }
  }

  /** @param {string} sql @param {Validated[]} statements */
  show(sql, statements) {
    const flagged = statements.flatMap(({ status, spans }) => spans.map((span) => ({ status, span })));
    this.onMarks(flagged.map(({ status, span }) => ({
      start: utf16Offset(sql, span.start), end: utf16Offset(sql, span.end),
      kind: status === 'rejected' ? 'rejected' : 'pinned',
    })));
    fill(this.element,
      flagged.slice(0, MAX_MESSAGES).map(({ status, span: { text, reason, hint } }) => h('p', {},
        h('b', { class: status }, status), h('code', {}, text.slice(0, 80)),
        ` ${reason}.${hint ? ` Instead, ${hint}.` : ''}`)),
      flagged.length > MAX_MESSAGES ? h('p', {}, `and ${flagged.length - MAX_MESSAGES} more`) : null,
      statements.length > 0 && flagged.length === 0
        ? h('p', {}, h('b', { class: 'deterministic' }, 'deterministic'), 'no time or random number needs to be replicated') : null);
  }
}

// Input fields for the statement's parameters. Values are remembered by parameter name.

/** @type {[string, string][]} */
const VALUE_KINDS = [['auto', 'number or text'], ['text', 'text'], ['blob', 'blob, hex'], ['null', 'NULL']];

class Parameters {
  constructor() {
    this.named = false;
    /** @type {string[]} */
    this.names = [];
    /** @type {Map<string, {kind: string, text: string}>} */
    this.inputs = new Map();
    this.element = h('div', { class: 'parameters', role: 'group', 'aria-label': 'Parameters', hidden: true });
  }

  /** Show a field for each parameter in the SQL. @param {string} sql */
  follow(sql) {
    const { named, names } = parameters(sql);
    this.element.hidden = names.length === 0;
    if (names.join('\n') === this.names.join('\n') && named === this.named) return;
    this.named = named;
    this.names = names;
    fill(this.element, names.map((name) => this.field(name)));
  }

  /** @param {string} name */
  field(name) {
    const inputs = this.inputs.get(name) ?? { kind: 'auto', text: '' };
    this.inputs.set(name, inputs);
    const label = this.named ? `:${name}` : name;
    const input = h('input', {
      value: inputs.text, 'aria-label': `Value of ${label}`, spellcheck: 'false', autocomplete: 'off',
      disabled: inputs.kind === 'null',
      oninput: () => { inputs.text = input.value; },
    });
    const kind = h('select', {
      'aria-label': `Type of ${label}`,
      onchange: () => {
        inputs.kind = kind.value;
        input.disabled = inputs.kind === 'null';
      },
    }, VALUE_KINDS.map(([value, text]) => h('option', { value, selected: value === inputs.kind }, text)));
    return h('div', { class: 'parameter' }, h('code', {}, label), input, kind);
  }

  /** Return the parameter values in the API's JSON format. @param {string} sql @returns {unknown[] | Record<string, unknown> | null} */
  values(sql) {
    const { named, names } = parameters(sql);
    if (names.length === 0) return null;
    const values = names.map((name) => valueOf(this.inputs.get(name) ?? { kind: 'auto', text: '' }));
    return named ? Object.fromEntries(names.map((name, at) => [name, values[at]])) : values;
  }
}

/** @param {{kind: string, text: string}} inputs */
function valueOf({ kind, text }) {
  if (kind === 'null') return null;
  if (kind === 'text') return text;
  if (kind === 'blob') {
    const hex = text.replace(/^x'|'$|\s/gi, '');
    if (hex.length % 2 || /[^0-9a-f]/i.test(hex)) throw new Error(`invalid hex: "${text.slice(0, 40)}"; use two digits per byte`);
    return { blob: btoa((hex.match(/../g) ?? []).map((pair) => String.fromCharCode(parseInt(pair, 16))).join('')) };
  }
  if (/^[+-]?\d+$/.test(text)) return { int: text.replace('+', '') };
  if (/^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(text)) return { real: text };
  return text;
}

// The query plan, drawn as a tree with full scans highlighted.

/** @typedef {{id: number, parent: number, detail: string}} Step */

/** @param {Step[]} steps @returns {HTMLElement} */
function tree(steps) {
  const known = new Set(steps.map(({ id }) => id));
  const roots = steps.filter(({ parent }) => !known.has(parent));
  if (roots.length === 0) return h('p', { class: 'empty' }, 'This statement has no plan.');
  return h('ul', { class: 'plan', 'aria-label': 'Plan' }, h('li', {}, h('span', { class: 'step' }, 'QUERY PLAN'),
    h('ul', {}, roots.map((step) => branch(step, steps)))));
}

/** @param {Step} step @param {Step[]} steps @returns {HTMLElement} */
function branch(step, steps) {
  const children = steps.filter(({ parent, id }) => parent === step.id && id !== step.id);
  const [verb, ...rest] = step.detail.split(' ');
  const [kind, reason] = annotate(step.detail);
  return h('li', {},
    h('span', { class: `step ${kind}` }, h('b', {}, verb), ` ${rest.join(' ')}`, reason ? h('small', {}, reason) : null),
    children.length ? h('ul', {}, children.map((item) => branch(item, steps))) : null);
}

/** @param {string} detail @returns {[string, string]} */
function annotate(detail) {
  if (/^SCAN (?!CONSTANT)/.test(detail)) {
    return detail.includes('USING') ? ['scan', 'full index scan'] : ['scan', 'full table scan'];
  }
  if (detail.startsWith('SEARCH')) return ['search', detail.includes('AUTOMATIC') ? 'temporary index' : ''];
  if (detail.includes('TEMP B-TREE')) return ['sort', 'separate sort step'];
  return ['', ''];
}

// The statement history, stored in the browser for each user.

const MAX_HISTORY_ENTRIES = 200;
/** Maximum length of a history entry. Longer SQL is usually a data import. */
const MAX_ENTRY_LENGTH = 20_000;

class History {
  /** @param {string | null} user @param {(sql: string) => void} open */
  constructor(user, open) {
    this.key = perDatabase(`history.${user ?? ''}`);
    this.open = open;
    /** @type {string[]} */
    this.entries = loadSetting(this.key, []);
    this.position = -1;
    this.draft = '';
    this.element = h('div', { class: 'history' });
  }

  /** @param {string} sql */
  add(sql) {
    this.position = -1;
    if (sql.length > MAX_ENTRY_LENGTH) return;
    this.entries = [sql, ...loadSetting(this.key, this.entries).filter((item) => item !== sql)].slice(0, MAX_HISTORY_ENTRIES);
    saveSetting(this.key, this.entries);
  }

  /**
   * Move to an earlier (1) or later (-1) entry, and return its text.
   * @param {number} by
   * @param {string} now the editor's current text, which is saved as a draft
   * @returns {string | null}
   */
  step(by, now) {
    const position = this.position + by;
    if (position < -1 || position >= this.entries.length) return null;
    if (this.position === -1) this.draft = now;
    this.position = position;
    return position === -1 ? this.draft : this.entries[position];
  }

  clear() {
    this.entries = [];
    saveSetting(this.key, []);
    this.draw();
  }

  draw() {
    if (this.entries.length === 0) {
      fill(this.element, h('p', { class: 'empty' }, 'Statements that you run appear here. They are stored only in this browser.'));
      return;
    }
    fill(this.element,
      h('ol', {}, this.entries.map((sql) => h('li', {},
        h('button', { class: 'entry', onclick: () => this.open(sql) }, h('code', {}, highlight(sql.slice(0, 400))))))),
      h('button', { class: 'small', onclick: () => this.clear() }, 'Clear history'));
  }
}
