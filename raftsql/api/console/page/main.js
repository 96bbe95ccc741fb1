// @ts-check
/** The application shell: login, routing between views, keyboard shortcuts and the command palette. */

import { ConnectionLost, consolePath, DATABASE, events, Live, message, ApiError, request, sleep } from './api.js';
import { KnownClusterState } from './cluster.js';
import { clock, closeButtons, fill, h, icon, saveSetting, loadSetting, setText, showDialog } from './dom.js';
import { setKeywords } from './editor.js';
import { SchemaView } from './schema.js';
import { SqlView } from './sql.js';
import { StatementsView } from './statements.js';

/**
 * @typedef {object} View
 * @property {string} name
 * @property {string} title
 * @property {HTMLElement} element
 * @property {(rest: string) => void} onShow called with the rest of the URL fragment when the view is shown
 */

const main = /** @type {HTMLElement} */ (document.getElementById('main'));
const banner = /** @type {HTMLElement} */ (document.getElementById('banner'));
const nodeState = /** @type {HTMLElement} */ (document.getElementById('node-state'));
const THEMES = /** @type {const} */ (['auto', 'light', 'dark']);

const live = new Live();
/** @type {Me} */
let me;
/** @type {View[]} */
let views = [];
/** @type {SqlView} */
let sql;
let renewing = false;

async function start() {
  me = await whoami((text) => fill(main, h('p', { class: 'empty' }, text)));
  setKeywords(me.keywords, me.functions);
  const schema = new SchemaView(live, (text) => {
    location.hash = 'sql';
    sql.open(text);
  });
  sql = new SqlView(me, schema.catalog);
  views = [new KnownClusterState(live, me), sql, schema, new StatementsView()];
  fill(document.getElementById('views') ?? main, views.map(({ name, title }) =>
    h('a', { href: `#${name}`, 'data-view': name }, title)));
  for (const { element } of views) element.hidden = true;
  fill(main, ...views.map(({ element }) => element));
  showTools();
  route();
  addEventListener('hashchange', route);
  addEventListener('keydown', onKeyDown);
  events.addEventListener('expired', () => void expired());
  live.on('cluster', showNodeState);
  live.on('connected', showNodeState);
  live.on('user', ({ user }) => user !== me.user && expired());
  live.start();
  schema.catalog.refresh();
}

/** Show the view that the URL fragment selects. */
function route() {
  const [name, ...rest] = location.hash.slice(1).split('/');
  const view = views.find((candidate) => candidate.name === name) ?? views[0];
  for (const candidate of views) candidate.element.hidden = candidate !== view;
  if (view.name !== 'schema') live.follow('');
  for (const link of document.querySelectorAll('#views a')) {
    if (link.getAttribute('data-view') === view.name) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  document.title = `${view.title}${DATABASE === 'main' ? '' : ` · ${DATABASE}`} · raftsql node ${me.node_id}`;
  let path = rest.join('/');
  try {
    path = decodeURIComponent(path);
  } catch {
    // The fragment is not valid percent-encoding, so use it as is.
  }
  view.onShow(path);
}

/** Show the connected node, and a banner if it is not responding. */
function showNodeState() {
  const dot = h('span', { class: live.connected ? 'dot live' : 'dot lost' });
  const text = `node ${me.node_id}`;
  fill(nodeState, dot, h('span', {}, text), h('span', { class: 'wide' }, me.address));
  if (live.connected) return setText(banner, '');
  setText(banner, `Node ${me.node_id} at ${location.host} has not responded since `
    + `${clock(live.lastEventAt)}. The data below may be out of date. Reconnecting …`);
  const otherNodes = live.cluster?.members.filter((m) => m.console && m.node_id !== me.node_id) ?? [];
  banner.append(...otherNodes.map((m) => h('a', { href: m.console }, `Go to node ${m.node_id}`)));
}

function showTools() {
  const box = document.getElementById('tools') ?? main;
  const theme = h('button', { class: 'quiet', id: 'theme', onclick: () => cycleTheme(1) });
  const cycleTheme = (/** @type {number} */ by) => {
    const now = loadSetting('theme', 'auto');
    const next = THEMES[(THEMES.indexOf(/** @type {any} */ (now)) + by) % THEMES.length] ?? 'auto';
    if (next === 'auto') delete document.documentElement.dataset.theme;
    else document.documentElement.dataset.theme = next;
    saveSetting('theme', next);
    const names = { auto: 'system', light: 'light', dark: 'dark' };
    theme.setAttribute('aria-label', `Theme: ${names[next]}`);
    theme.title = `Theme: ${names[next]}`;
    fill(theme, icon({ auto: 'auto', light: 'sun', dark: 'moon' }[next]));
  };
  cycleTheme(0);
  fill(box,
    DATABASE === 'main' ? null : h('a', { id: 'database', href: consolePath('main'), title: 'Show all databases' }, DATABASE),
    h('button', { class: 'quiet', title: 'Search (Ctrl-K)', 'aria-label': 'Search tables, views and actions', onclick: openPalette }, icon('search')),
    theme,
    h('button', { class: 'quiet', title: 'Keyboard shortcuts (?)', 'aria-label': 'Keyboard shortcuts', onclick: showKeys }, icon('help')),
    me.users ? h('span', { class: 'who wide' }, me.user ?? '', h('small', {}, me.role ?? '')) : null,
    me.users ? h('button', { class: 'quiet', title: 'Log out', 'aria-label': 'Log out', onclick: logout }, icon('leave')) : null);
  showNodeState();
}

async function logout() {
  live.stop();
  await request('POST', 'logout').catch(() => {});
  sessionStorage.clear();
  location.reload();
}

/** Handle an expired login: log in again, and reload the page if the user has changed. */
async function expired() {
  if (renewing) return;
  renewing = true;
  live.stop();
  const renewed = await renewLogin();
  renewing = false;
  if (renewed.user !== me.user) {
    sessionStorage.clear();
    location.reload();
    return;
  }
  me = renewed;
  live.start();
}

/** Start a new login. If authentication is disabled, this needs no login dialog. */
async function renewLogin() {
  try {
    return await request('GET', 'me');
  } catch {
    return login('Your login has expired. Log in again to continue where you left off.', me.user ?? '');
  }
}

/** @param {KeyboardEvent} event */
function onKeyDown(event) {
  if (document.querySelector('dialog[open]')) return;
  const modifier = event.ctrlKey || event.metaKey;
  if (modifier && event.key.toLowerCase() === 'k') {
    event.preventDefault();
    openPalette();
  } else if (!modifier && !event.altKey && !isTyping(event.target)) {
    const view = views[Number(event.key) - 1];
    if (view) location.hash = view.name;
    else if (event.key === '?') showKeys();
    else if (event.key === '/') openPalette();
    else return;
    event.preventDefault();
  }
}

void start();

// Login, both on the first visit and after a login expires.

/**
 * @typedef {object} Me
 * @property {string | null} user
 * @property {string | null} role `admin`, `write`, `read` or `none`; null if the cluster has no users
 * @property {boolean} users
 * @property {number} node_id
 * @property {string} address
 * @property {boolean} archive whether the cluster has an archive
 * @property {string[]} keywords SQLite's keywords
 * @property {string[]} functions the functions that statements may call
 */

const RETRY_MS = 1000;

/**
 * Return the current user, showing the login dialog if necessary. Retries until the node responds.
 * @param {(text: string) => void} onRetry called with a message before each retry
 * @returns {Promise<Me>}
 */
async function whoami(onRetry) {
  for (;;) {
    try {
      return await request('GET', 'me');
    } catch (error) {
      if (error instanceof ApiError && error.status === 401) return login('');
      onRetry(error instanceof ConnectionLost ? 'This node is not responding. Retrying …' : message(error));
      await sleep(RETRY_MS);
    }
  }
}

/**
 * Show the login dialog until a login succeeds.
 * @param {string} reason a message to show above the fields
 * @param {string} [name] the user name to fill in
 * @returns {Promise<Me>}
 */
async function login(reason, name = '') {
  /** @type {Me | null} */
  let me = null;
  const errorBox = h('p', { class: 'error', role: 'alert' });
  const button = h('button', { class: 'strong', type: 'submit' }, 'Log in');
  const user = h('input', { name: 'user', autocomplete: 'username', required: true, value: name,
    autofocus: !name, spellcheck: 'false', autocapitalize: 'none' });
  const password = h('input', { name: 'password', type: 'password', required: true,
    autocomplete: 'current-password', autofocus: Boolean(name) });
  const form = h('form', { onsubmit: onSubmit },
    h('h1', { id: 'login' }, 'raftsql'),
    h('p', {}, reason || `Log in to ${DATABASE === 'main' ? 'the console' : `the database ${DATABASE}`} at ${location.host}.`),
    h('label', { class: 'field' }, h('span', {}, 'User'), user),
    h('label', { class: 'field' }, h('span', {}, 'Password'), password),
    errorBox, h('div', { class: 'buttons' }, button));
  const dialog = h('dialog', { class: 'login', 'aria-labelledby': 'login', closedby: 'none',
    oncancel: (/** @type {Event} */ event) => event.preventDefault() }, form);

  /** @param {SubmitEvent} event */
  async function onSubmit(event) {
    event.preventDefault();
    button.disabled = true;
    fill(errorBox);
    try {
      await request('POST', 'login', { user: user.value, password: password.value });
      me = await request('GET', 'me');
      dialog.close();
    } catch (error) {
      fill(errorBox, message(error));
      password.value = '';
      password.focus();
    } finally {
      button.disabled = false;
    }
  }

  while (me === null) await showDialog(dialog);
  return me;
}

// The command palette (Ctrl-K), which searches views, tables, actions and the statement history.

/** @typedef {{kind: string, text: string, run: () => void}} Target */

const MAX_RESULTS = 40;

function openPalette() {
  const actions = document.querySelectorAll('[data-action]');
  /** @type {Target[]} */
  const targets = [
    ...views.map(({ name, title }) => ({ kind: 'view', text: title, run: to(name) })),
    ...sql.schema.tables.map(({ name, kind }) => ({
      kind, text: name, run: to(`schema/${encodeURIComponent(name)}`),
    })),
    ...[...actions].filter((button) => !(/** @type {HTMLButtonElement} */ (button).disabled))
      .map((button) => ({
        kind: 'action',
        text: button.getAttribute('data-action') ?? '',
        run: () => {
          location.hash = 'cluster';
          /** @type {HTMLElement} */ (button).click();
        },
      })),
    ...sql.history.entries.map((text) => ({
      kind: 'statement', text, run: () => { location.hash = 'sql'; sql.open(text); },
    })),
  ];
  void showDialog(picker(targets));
}

/** @param {string} hash */
function to(hash) {
  return () => { location.hash = hash; };
}

/** @param {Target[]} targets */
function picker(targets) {
  let matches = targets;
  let at = 0;
  const results = h('ul', { role: 'listbox', id: 'matches', 'aria-label': 'Search results' });
  const field = h('input', { type: 'search', 'aria-label': 'Search', placeholder: 'Search tables, views, actions and history',
    role: 'combobox', 'aria-expanded': 'true', 'aria-controls': 'matches', autocomplete: 'off',
    spellcheck: 'false', oninput: search, onkeydown: onKeyDown });
  const dialog = h('dialog', { class: 'jump', 'aria-label': 'Command palette' }, field, results);

  function search() {
    const query = field.value.trim().toLowerCase();
    matches = targets.map((target) => ({ target, score: score(target.text.toLowerCase(), query) }))
      .filter((candidate) => candidate.score >= 0).sort((a, b) => a.score - b.score).map((candidate) => candidate.target);
    at = 0;
    draw();
  }

  function draw() {
    fill(results, matches.slice(0, MAX_RESULTS).map((target, index) =>
      h('li', { role: 'option', id: `match${index}`, 'aria-selected': String(index === at),
        onclick: () => select(target) },
      h('span', { class: 'name' }, target.text.slice(0, 200)), h('small', {}, target.kind))),
    matches.length ? null : h('li', { class: 'empty' }, 'No matches.'));
    field.setAttribute('aria-activedescendant', matches.length ? `match${at}` : '');
    results.children[at]?.scrollIntoView({ block: 'nearest' });
  }

  /** @param {KeyboardEvent} event */
  function onKeyDown(event) {
    const last = Math.min(matches.length, MAX_RESULTS) - 1;
    if (event.key === 'ArrowDown') at = Math.min(at + 1, last);
    else if (event.key === 'ArrowUp') at = Math.max(at - 1, 0);
    else if (event.key === 'Enter' && matches[at]) return select(matches[at]);
    else return;
    event.preventDefault();
    draw();
  }

  /** @param {Target} target */
  function select(target) {
    dialog.close();
    target.run();
  }

  draw();
  return dialog;
}

/**
 * Return a fuzzy-match score, where lower is better, or -1 if `text` doesn't contain the characters in order.
 * @param {string} text
 * @param {string} query
 */
function score(text, query) {
  if (!query) return 0;
  const position = text.indexOf(query);
  if (position >= 0) return position;
  let at = -1;
  for (const char of query) {
    at = text.indexOf(char, at + 1);
    if (at < 0) return -1;
  }
  return 1000 + at;
}

// The keyboard shortcuts dialog.

/** @type {[string, [string[], string][]][]} */
const KEYS = [
  ['Everywhere', [
    [['1', '2', '3', '4'], 'Show the Cluster, SQL, Schema or Statements view'],
    [['/', 'Ctrl K'], 'Search tables, views, actions and history'],
    [['?'], 'Show these shortcuts'],
    [['Esc'], 'Close the dialog'],
  ]],
  ['In the editor', [
    [['Ctrl Enter'], 'Run the selection, or the whole text'],
    [['Esc'], 'Cancel the running statement'],
    [['Ctrl /'], 'Comment or uncomment lines'],
    [['Ctrl Space'], 'Show completions (↑ and ↓ select, Tab accepts)'],
    [['Alt ↑', 'Alt ↓'], 'Previous or next statement in the history'],
    [['Ctrl Shift E'], 'Show the query plan'],
  ]],
  ['In a table', [
    [['↑', '↓', '←', '→'], 'Move between cells'],
    [['Home', 'End', 'Page ↑', 'Page ↓'], 'Move to the first or last column, or by a page'],
    [['Ctrl C'], 'Copy the cell'],
    [['Enter'], 'Show the full value'],
  ]],
];

/** Return whether the target is a form field, where keys are not shortcuts. @param {EventTarget | null} target */
function isTyping(target) {
  return target instanceof HTMLElement && target.matches('input, textarea, select');
}

function showKeys() {
  const dialog = h('dialog', { class: 'keys', 'aria-labelledby': 'keys' },
    h('h2', { id: 'keys' }, 'Keyboard shortcuts'),
    h('div', { class: 'columns' }, KEYS.map(([where, keys]) => h('section', {},
      h('h3', {}, where),
      h('dl', {}, keys.map(([combination, description]) => [
        h('dt', {}, combination.map((key) => h('kbd', {}, key))), h('dd', {}, description),
      ]).flat())))),
    closeButtons());
  void showDialog(dialog);
}
