// @ts-check
/**
 * Helpers for DOM elements, dialogs, number formatting and browser storage.
 *
 * Elements are created with `h`, which never parses markup. Table names, values and error messages
 * therefore cannot inject HTML.
 */

import { ConnectionLost, message } from './api.js';

/** @typedef {Node | string | number | null | undefined | false} Child */
/** @typedef {Child | Child[]} Children */
/** @typedef {Record<string, any>} Attributes */

const SVG = 'http://www.w3.org/2000/svg';
/** Tags that must be created in the SVG namespace. */
const SVG_TAGS = new Set(['svg', 'path']);
/** Names that are set as properties, because the attribute would only set the initial value. */
const PROPERTIES = new Set(['value', 'checked', 'disabled', 'hidden', 'open', 'tabIndex', 'readOnly']);

/**
 * Create an element. Attributes that start with `on` add listeners. Null and false attributes are omitted.
 * @param {string} tag
 * @param {Attributes} [attributes]
 * @param {...Children} children
 * @returns {any}
 */
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (PROPERTIES.has(name)) /** @type {any} */ (element)[name] = value;
    else element.setAttribute(name, value === true ? '' : String(value));
  }
  fill(element, ...children);
  return element;
}

/**
 * Replace the children of an element.
 * @param {Element} element
 * @param {...Children} children
 */
export function fill(element, ...children) {
  element.replaceChildren(...children.flat()
    .filter((child) => child !== null && child !== undefined && child !== false)
    .map((child) => (child instanceof Node ? child : String(child))));
}

/**
 * Set an element's text only if it has changed, because screen readers announce every update.
 * @param {Element} element
 * @param {string} text
 */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** SVG paths on a 16 by 16 grid, drawn in the current text color. */
const ICONS = {
  run: 'M4 2.5v11l9-5.5z',
  stop: 'M3.5 3.5h9v9h-9z',
  sun: 'M8 5a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM8 1v1.6M8 13.4V15M1 8h1.6M13.4 8H15M3 3l1.2 1.2M11.8 11.8 13 13M3 13l1.2-1.2M11.8 4.2 13 3',
  moon: 'M13.5 9.6A6 6 0 0 1 6.4 2.5a6 6 0 1 0 7.1 7.1z',
  auto: 'M8 2a6 6 0 1 0 0 12zM8 2a6 6 0 0 1 0 12',
  help: 'M5.6 5.8a2.5 2.5 0 1 1 3.6 2.4c-.8.4-1.2.9-1.2 1.8M8 12.6v.1',
  leave: 'M6.5 2.5h-4v11h4M6 8h8M11 5l3 3-3 3',
  search: 'M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.4 10.4 14 14',
  close: 'M3.5 3.5l9 9M12.5 3.5l-9 9',
  down: 'M8 2v8M4.5 7 8 10.5 11.5 7M3 13.5h10',
  election: 'M2.5 12.5h11M3 11 2 4.5l3.5 3L8 3l2.5 4.5L14 4.5 13 11z',
  membership: 'M6 7.5a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5zM1.5 13.5c0-2.5 2-4 4.5-4s4.5 1.5 4.5 4M12.5 5v5M10 7.5h5',
  snapshot: 'M2.5 4.5h3l1-2h3l1 2h3v9h-11zM8 6.5a2.300 2.300 0 1 0 0 4.600 2.300 2.300 0 0 0 0-4.600z',
  alert: 'M8 2 1.5 13.5h13zM8 6.5v3.5M8 12v.1',
  transfer: 'M2 5.5h10M9.5 3 12 5.5 9.5 8M14 10.5H4M6.5 8 4 10.5 6.5 13',
};

/** Create an icon. Screen readers ignore it, so its parent needs a label. @param {string} name */
export function icon(name) {
  const path = ICONS[/** @type {keyof typeof ICONS} */ (name)] ?? ICONS.help;
  return h('svg', { viewBox: '0 0 16 16', class: `icon icon-${name}`, 'aria-hidden': 'true' },
    h('path', { d: path }));
}

// Confirmation dialogs and temporary notices.

const NOTICE_MS = 9000;

/**
 * @typedef {object} Confirmation
 * @property {string} title
 * @property {string[]} paragraphs the paragraphs that explain the action
 * @property {string} [command] a command line to copy
 * @property {string} [confirm] the button's label, which names the action
 * @property {boolean} [danger]
 * @property {() => Promise<string | void>} [act] performs the action and returns a notice; omit for an informational dialog
 */

/**
 * Ask for confirmation, run the action, and show its outcome. Resolves when the dialog closes.
 * @param {Confirmation} confirmAction
 */
export function confirmAction({ title, paragraphs, command, confirm = 'Close', danger = false, act }) {
  const errorBox = h('p', { class: 'error', role: 'alert' });
  const confirmButton = h('button', { type: 'submit', class: danger ? 'strong danger' : 'strong' }, confirm);
  const cancelButton = h('button', { type: 'button', onclick: () => dialog.close() }, 'Cancel');
  const form = h('form', { method: 'dialog', onsubmit: onSubmit },
    h('h2', { id: 'question' }, title),
    paragraphs.map((text) => h('p', {}, text)),
    command ? h('pre', { class: 'command', tabIndex: 0 }, command) : null,
    errorBox,
    h('div', { class: 'buttons' }, act ? cancelButton : null, confirmButton));
  const dialog = h('dialog', { class: 'question', 'aria-labelledby': 'question' }, form);

  /** @param {SubmitEvent} event */
  async function onSubmit(event) {
    event.preventDefault();
    if (act === undefined) return dialog.close();
    confirmButton.disabled = true;
    fill(errorBox);
    const startedAt = Date.now();
    const timer = setInterval(() => {
      fill(confirmButton, `${confirm} … ${Math.round((Date.now() - startedAt) / 1000)} s`);
    }, 1000);
    try {
      const outcome = await act();
      dialog.close();
      if (outcome) notice(outcome);
    } catch (error) {
      fill(errorBox, error instanceof ConnectionLost
        ? `${message(error)}; the action may or may not have been performed` : message(error));
    } finally {
      clearInterval(timer);
      fill(confirmButton, confirm);
      confirmButton.disabled = false;
    }
  }

  return showDialog(dialog);
}

/**
 * Show a modal dialog, and remove it from the document when it closes.
 * @param {HTMLDialogElement} dialog
 * @returns {Promise<void>}
 */
export function showDialog(dialog) {
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((done) => {
    dialog.addEventListener('close', () => {
      dialog.remove();
      done();
    });
  });
}

/** Create a dialog's footer with the given buttons and a Close button. @param {...Children} others */
export function closeButtons(...others) {
  return h('form', { method: 'dialog', class: 'buttons' }, ...others, h('button', { class: 'strong' }, 'Close'));
}

/** Create a table header. @param {string[]} names */
export function tableHead(names) {
  return h('thead', {}, h('tr', {}, names.map((name) => h('th', { scope: 'col' }, name))));
}

/** Show a notice that disappears after a few seconds. @param {string} text @param {'done' | 'bad'} [kind] */
export function notice(text, kind = 'done') {
  const box = h('div', { class: `notice ${kind}` }, h('span', {}, text),
    h('button', { class: 'quiet', 'aria-label': 'Dismiss', onclick: () => box.remove() },
      icon('close')));
  document.getElementById('notices')?.append(box);
  setTimeout(() => box.remove(), NOTICE_MS);
}

// Formatting of numbers, sizes and times. An unknown value is shown as a dash.

const INTEGER_FORMAT = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const UNITS = ['B', 'KB', 'MB', 'GB', 'TB', 'PB'];
export const UNKNOWN = '–';

/** @param {number | null | undefined} value */
export function count(value) {
  return value === null || value === undefined ? UNKNOWN : INTEGER_FORMAT.format(value);
}

/** Format a rate with about three significant digits. @param {number | null | undefined} value */
export function rate(value) {
  if (value === null || value === undefined) return UNKNOWN;
  if (value >= 1e6) return `${(value / 1e6).toFixed(2)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(1)} k`;
  return value > 0 && value < 10 ? value.toFixed(1) : INTEGER_FORMAT.format(value);
}

/** @param {number | null | undefined} value */
export function bytes(value) {
  if (value === null || value === undefined) return UNKNOWN;
  let unit = 0;
  while (value >= 1000 && unit < UNITS.length - 1) {
    value /= 1000;
    unit += 1;
  }
  return `${unit === 0 || value >= 100 ? INTEGER_FORMAT.format(value) : value.toFixed(1)} ${UNITS[unit]}`;
}

/** @param {number | null | undefined} value */
export function milliseconds(value) {
  if (value === null || value === undefined) return UNKNOWN;
  if (value >= 1000) return `${(value / 1000).toFixed(1)} s`;
  return `${value >= 100 ? INTEGER_FORMAT.format(value) : value.toFixed(value >= 10 ? 1 : 2)} ms`;
}

/** @param {number} value */
export function seconds(value) {
  if (value < 10) return `${value.toFixed(3)} s`;
  if (value < 60) return `${value.toFixed(1)} s`;
  const minutes = Math.floor(value / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(value % 60)} s`;
  return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

/** Format a timestamp as the local time of day. @param {number} ms */
export function clock(ms) {
  return new Date(ms).toTimeString().slice(0, 8);
}

/** Format a count with a singular or plural noun. @param {number} n @param {string} noun */
export function pluralize(n, noun) {
  return `${count(n)} ${noun}${n === 1 ? '' : 's'}`;
}

/** Join items as in "1, 2 and 3". @param {(string | number)[]} items */
export function joinWithAnd(items) {
  if (items.length < 2) return items.join('');
  return `${items.slice(0, -1).join(', ')} and ${items[items.length - 1]}`;
}

/** Start a download. @param {string} href @param {string} [name] */
export function download(href, name = '') {
  const link = h('a', { href, download: name });
  document.body.append(link);
  link.click();
  link.remove();
}

// Settings in browser storage. If storage is unavailable, settings are not persisted.

/**
 * @template T
 * @param {string} name
 * @param {T} fallback
 * @param {'localStorage' | 'sessionStorage'} [storage]
 * @returns {T}
 */
export function loadSetting(name, fallback, storage = 'localStorage') {
  try {
    const stored = window[storage].getItem(`raftsql.${name}`);
    return stored === null ? fallback : JSON.parse(stored);
  } catch {
    return fallback;
  }
}

/** @param {string} name @param {unknown} value @param {'localStorage' | 'sessionStorage'} [storage] */
export function saveSetting(name, value, storage = 'localStorage') {
  try {
    window[storage].setItem(`raftsql.${name}`, JSON.stringify(value));
  } catch {
    // The storage is full or disabled.
  }
}
