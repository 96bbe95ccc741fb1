// @ts-check
/** The page: login, views, keys, and the field that jumps to everything (Ctrl-K). */

import { ConnectionLost, events, Live, message, Refused, request, sleep } from './api.js';
import { ClusterView } from './cluster.js';
import { clock, closeButtons, fill, h, icon, keep, recall, setText, showDialog } from './dom.js';
import { setWords } from './editor.js';
import { SchemaView } from './schema.js';
import { SqlView } from './sql.js';

/**
 * @typedef {object} View
 * @property {string} name
 * @property {string} title
 * @property {HTMLElement} element
 * @property {(rest: string) => void} shown gets the rest of the URL's hash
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
  setWords(me.keywords, me.functions);
  const schema = new SchemaView(live, (text) => {
    location.hash = 'sql';
    sql.open(text);
  });
  sql = new SqlView(me, schema.catalogue);
  views = [new ClusterView(live, me), sql, schema];
  fill(document.getElementById('views') ?? main, views.map(({ name, title }) =>
    h('a', { href: `#${name}`, 'data-view': name }, title)));
  for (const { element } of views) element.hidden = true;
  fill(main, ...views.map(({ element }) => element));
  showTools();
  route();
  addEventListener('hashchange', route);
  addEventListener('keydown', pressed);
  events.addEventListener('expired', () => void expired());
  live.on('cluster', showNodeState);
  live.on('connected', showNodeState);
  live.on('user', ({ user }) => user !== me.user && expired());
  live.start();
  schema.catalogue.refresh();
}

/** Show the view that the address names. */
function route() {
  const [name, ...rest] = location.hash.slice(1).split('/');
  const view = views.find((each) => each.name === name) ?? views[0];
  for (const each of views) each.element.hidden = each !== view;
  if (view.name !== 'schema') live.follow('');
  for (const link of document.querySelectorAll('#views a')) {
    if (link.getAttribute('data-view') === view.name) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  document.title = `${view.title} · raftsql node ${me.node_id}`;
  let behind = rest.join('/');
  try {
    behind = decodeURIComponent(behind);
  } catch {
    // It was typed by hand.
  }
  view.shown(behind);
}

/** Show the node of this page, and whether it answers. */
function showNodeState() {
  const dot = h('span', { class: live.connected ? 'dot live' : 'dot lost' });
  const text = `node ${me.node_id}`;
  fill(nodeState, dot, h('span', {}, text), h('span', { class: 'wide' }, me.address));
  if (live.connected) return setText(banner, '');
  setText(banner, `Node ${me.node_id} at ${location.host} does not answer since `
    + `${clock(live.lastEventAt)}. What you see is from then; trying again.`);
  const elsewhere = live.cluster?.members.filter((m) => m.console && m.node_id !== me.node_id) ?? [];
  banner.append(...elsewhere.map((m) => h('a', { href: m.console }, `Go to node ${m.node_id}`)));
}

function showTools() {
  const box = document.getElementById('tools') ?? main;
  const theme = h('button', { class: 'quiet', id: 'theme', onclick: () => turn(1) });
  const turn = (/** @type {number} */ by) => {
    const now = recall('theme', 'auto');
    const next = THEMES[(THEMES.indexOf(/** @type {any} */ (now)) + by) % THEMES.length] ?? 'auto';
    if (next === 'auto') delete document.documentElement.dataset.theme;
    else document.documentElement.dataset.theme = next;
    keep('theme', next);
    const names = { auto: 'as the system', light: 'light', dark: 'dark' };
    theme.setAttribute('aria-label', `Colours: ${names[next]}`);
    theme.title = `Colours: ${names[next]}`;
    fill(theme, icon({ auto: 'auto', light: 'sun', dark: 'moon' }[next]));
  };
  turn(0);
  fill(box,
    h('button', { class: 'quiet', title: 'Jump (Ctrl-K)', 'aria-label': 'Jump to a table, a view or an action', onclick: jump }, icon('search')),
    theme,
    h('button', { class: 'quiet', title: 'Keys (?)', 'aria-label': 'Keys', onclick: showKeys }, icon('help')),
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

/** The login has expired: log in again, and continue if the user is the same. */
async function expired() {
  if (renewing) return;
  renewing = true;
  live.stop();
  const again = await renewLogin();
  renewing = false;
  if (again.user !== me.user) {
    sessionStorage.clear();
    location.reload();
    return;
  }
  me = again;
  live.start();
}

/** Without users one request is enough: the node was restarted and has lost its sessions. */
async function renewLogin() {
  try {
    return await request('GET', 'me');
  } catch {
    return login('Your login has expired. What you typed is still here.', me.user ?? '');
  }
}

/** @param {KeyboardEvent} event */
function pressed(event) {
  if (document.querySelector('dialog[open]')) return;
  const held = event.ctrlKey || event.metaKey;
  if (held && event.key.toLowerCase() === 'k') {
    event.preventDefault();
    jump();
  } else if (!held && !event.altKey && !isTyping(event.target)) {
    const view = views[Number(event.key) - 1];
    if (view) location.hash = view.name;
    else if (event.key === '?') showKeys();
    else if (event.key === '/') jump();
    else return;
    event.preventDefault();
  }
}

void start();

// Login: at the start, and again when a login has expired.

/**
 * @typedef {object} Me
 * @property {string | null} user
 * @property {string | null} role `admin`, `write` or `read`; null where the cluster has no users
 * @property {boolean} users
 * @property {number} node_id
 * @property {string} address
 * @property {boolean} archive whether the cluster has one
 * @property {string[]} keywords SQLite's
 * @property {string[]} functions the functions that statements may call
 */

const TRY_AGAIN_MS = 1000;

/**
 * Return the user. Waits for a login, or for a node that does not answer.
 * @param {(text: string) => void} waiting gets the reason for a wait
 * @returns {Promise<Me>}
 */
async function whoami(waiting) {
  for (;;) {
    try {
      return await request('GET', 'me');
    } catch (error) {
      if (error instanceof Refused && error.status === 401) return login('');
      waiting(error instanceof ConnectionLost ? 'This node does not answer; trying again.' : message(error));
      await sleep(TRY_AGAIN_MS);
    }
  }
}

/**
 * Ask for a name and a password until they are right.
 * @param {string} why shown above the fields
 * @param {string} [name] known already
 * @returns {Promise<Me>}
 */
async function login(why, name = '') {
  /** @type {Me | null} */
  let me = null;
  const trouble = h('p', { class: 'trouble', role: 'alert' });
  const button = h('button', { class: 'strong', type: 'submit' }, 'Log in');
  const user = h('input', { name: 'user', autocomplete: 'username', required: true, value: name,
    autofocus: !name, spellcheck: 'false', autocapitalize: 'none' });
  const password = h('input', { name: 'password', type: 'password', required: true,
    autocomplete: 'current-password', autofocus: Boolean(name) });
  const form = h('form', { onsubmit: submitted },
    h('h1', { id: 'login' }, 'raftsql'),
    h('p', {}, why || `The console of the node at ${location.host}.`),
    h('label', { class: 'field' }, h('span', {}, 'User'), user),
    h('label', { class: 'field' }, h('span', {}, 'Password'), password),
    trouble, h('div', { class: 'buttons' }, button));
  const dialog = h('dialog', { class: 'login', 'aria-labelledby': 'login', closedby: 'none',
    oncancel: (/** @type {Event} */ event) => event.preventDefault() }, form);

  /** @param {SubmitEvent} event */
  async function submitted(event) {
    event.preventDefault();
    button.disabled = true;
    fill(trouble);
    try {
      await request('POST', 'login', { user: user.value, password: password.value });
      me = await request('GET', 'me');
      dialog.close();
    } catch (error) {
      fill(trouble, message(error));
      password.value = '';
      password.focus();
    } finally {
      button.disabled = false;
    }
  }

  while (me === null) await showDialog(dialog);
  return me;
}

// Ctrl-K: one field that leads to views, tables, actions and earlier statements.

/** @typedef {{kind: string, text: string, go: () => void}} Target */

const SHOWN_MAX = 40;

function jump() {
  const actions = document.querySelectorAll('[data-action]');
  /** @type {Target[]} */
  const targets = [
    ...views.map(({ name, title }) => ({ kind: 'view', text: title, go: to(name) })),
    ...sql.schema.tables.map(({ name, kind }) => ({
      kind, text: name, go: to(`schema/${encodeURIComponent(name)}`),
    })),
    ...[...actions].filter((button) => !(/** @type {HTMLButtonElement} */ (button).disabled))
      .map((button) => ({
        kind: 'action',
        text: button.getAttribute('data-action') ?? '',
        go: () => {
          location.hash = 'cluster';
          /** @type {HTMLElement} */ (button).click();
        },
      })),
    ...sql.history.entries.map((text) => ({
      kind: 'statement', text, go: () => { location.hash = 'sql'; sql.open(text); },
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
  let found = targets;
  let at = 0;
  const results = h('ul', { role: 'listbox', id: 'goals', 'aria-label': 'Where to' });
  const field = h('input', { type: 'search', 'aria-label': 'Jump to', placeholder: 'Jump to a table, a view, an action, an earlier statement',
    role: 'combobox', 'aria-expanded': 'true', 'aria-controls': 'goals', autocomplete: 'off',
    spellcheck: 'false', oninput: search, onkeydown: pressed });
  const dialog = h('dialog', { class: 'jump', 'aria-label': 'Jump' }, field, results);

  function search() {
    const wanted = field.value.trim().toLowerCase();
    found = targets.map((target) => ({ target, fit: fit(target.text.toLowerCase(), wanted) }))
      .filter((each) => each.fit >= 0).sort((a, b) => a.fit - b.fit).map((each) => each.target);
    at = 0;
    draw();
  }

  function draw() {
    fill(results, found.slice(0, SHOWN_MAX).map((target, place) =>
      h('li', { role: 'option', id: `goal${place}`, 'aria-selected': String(place === at),
        onclick: () => take(target) },
      h('span', { class: 'name' }, target.text.slice(0, 200)), h('small', {}, target.kind))),
    found.length ? null : h('li', { class: 'empty' }, 'Nothing is called that.'));
    field.setAttribute('aria-activedescendant', found.length ? `goal${at}` : '');
    results.children[at]?.scrollIntoView({ block: 'nearest' });
  }

  /** @param {KeyboardEvent} event */
  function pressed(event) {
    const last = Math.min(found.length, SHOWN_MAX) - 1;
    if (event.key === 'ArrowDown') at = Math.min(at + 1, last);
    else if (event.key === 'ArrowUp') at = Math.max(at - 1, 0);
    else if (event.key === 'Enter' && found[at]) return take(found[at]);
    else return;
    event.preventDefault();
    draw();
  }

  /** @param {Target} target */
  function take(target) {
    dialog.close();
    target.go();
  }

  draw();
  return dialog;
}

/**
 * How well a text fits, the less the better; -1 if its letters are not there in this order.
 * @param {string} text
 * @param {string} wanted
 */
function fit(text, wanted) {
  if (!wanted) return 0;
  const whole = text.indexOf(wanted);
  if (whole >= 0) return whole;
  let at = -1;
  for (const letter of wanted) {
    at = text.indexOf(letter, at + 1);
    if (at < 0) return -1;
  }
  return 1000 + at;
}

// The list of keys that `?` shows.

/** @type {[string, [string[], string][]][]} */
const KEYS = [
  ['Everywhere', [
    [['1', '2', '3'], 'cluster, SQL, schema'],
    [['/', 'Ctrl K'], 'jump to a table, a view, an action or an earlier statement'],
    [['?'], 'these keys'],
    [['Esc'], 'close what is open'],
  ]],
  ['In the editor', [
    [['Ctrl Enter'], 'run the selection, or all of it'],
    [['Esc'], 'cancel what runs'],
    [['Ctrl /'], 'comment the lines out, and in again'],
    [['Ctrl Space'], 'complete; Tab takes, ↑ and ↓ choose'],
    [['Alt ↑', 'Alt ↓'], 'earlier and later statements'],
    [['Ctrl Shift E'], 'the plan'],
  ]],
  ['In a table', [
    [['↑', '↓', '←', '→'], 'another cell'],
    [['Home', 'End', 'Page ↑', 'Page ↓'], 'further'],
    [['Ctrl C'], 'copy the cell'],
    [['Enter'], 'the whole cell'],
  ]],
];

/** Keys typed here are text. @param {EventTarget | null} target */
function isTyping(target) {
  return target instanceof HTMLElement && target.matches('input, textarea, select');
}

function showKeys() {
  const dialog = h('dialog', { class: 'keys', 'aria-labelledby': 'keys' },
    h('h2', { id: 'keys' }, 'Keys'),
    h('div', { class: 'columns' }, KEYS.map(([where, keys]) => h('section', {},
      h('h3', {}, where),
      h('dl', {}, keys.map(([pressed, does]) => [
        h('dt', {}, pressed.map((key) => h('kbd', {}, key))), h('dd', {}, does),
      ]).flat())))),
    closeButtons());
  void showDialog(dialog);
}
