// @ts-check
/** An administrator's actions. Each explains itself and asks for confirmation first. */

import { message, request } from './api.js';
import { closeButtons, count, download, fill, h, list, question, showDialog, tableHead } from './dom.js';

/** @typedef {import('./api.js').Member} Member */

/** @param {string} name @param {object} [body] */
async function act(name, body = {}) {
  const { text } = await request('POST', `actions/${name}`, body);
  return text;
}

export class Actions {
  /** @param {import('./main.js').Me} me @param {import('./api.js').Live} live */
  constructor(me, live) {
    this.allowed = !me.users || me.role === 'admin';
    this.me = me;
    this.live = live;
    this.buttons = h('div', { class: 'actions' },
      this.button('Add a member', () => this.add()),
      this.button('Snapshot', () => this.snapshot()),
      this.button('Verify', () => this.verify()),
      this.button('Backup', () => this.backup()),
      me.archive ? this.button('Archive', showArchive) : null);
    this.note = this.allowed ? null : h('p', { class: 'note' },
      `Changing the cluster needs the role admin; ${me.user} has the role ${me.role}.`);
  }

  /** @param {string} text @param {() => void} onclick @param {string} [name] in the list of Ctrl-K */
  button(text, onclick, name = text) {
    return h('button', { class: 'small', onclick, disabled: !this.allowed, 'data-action': name }, text);
  }

  /** Buttons for a member. @param {number} id */
  ofMember(id) {
    const lead = this.button('Make leader', () => this.transfer(id), `Make node ${id} leader`);
    const vote = this.button('Give a vote', () => this.promote(id), `Give node ${id} a vote`);
    const remove = this.button('Remove', () => this.remove(id), `Remove node ${id}`);
    return {
      element: h('div', { class: 'actions' }, lead, vote, remove),
      /** @param {Member} member @param {number | null} leader */
      update: (member, leader) => {
        lead.hidden = member.role === 'leader' || member.role === 'learner';
        vote.hidden = member.role !== 'learner';
        lead.disabled = !this.allowed || leader === null || !member.reachable;
      },
    };
  }

  /** @param {number} to */
  transfer(to) {
    const from = this.live.cluster?.leader ?? null;
    void question({
      title: `Make node ${to} the leader?`,
      says: [`Node ${from} stops taking writes, waits until node ${to} has everything, and hands over. `
        + 'Writes wait for some milliseconds; none is lost. Open transactions are rolled back.'],
      confirm: `Make node ${to} the leader`,
      act: () => act('transfer', { node_id: to }),
    });
  }

  /** @param {number} transaction */
  unlock(transaction) {
    void question({
      title: 'Roll this transaction back?',
      says: ['Nothing of it is written. Its program gets an error that says so, and may run it again. Other writers '
        + 'continue at once.'],
      confirm: 'Roll it back',
      danger: true,
      act: () => act('unlock', { transaction }),
    });
  }

  /** @param {number} node_id */
  promote(node_id) {
    void question({
      title: `Give node ${node_id} a vote?`,
      says: [`Node ${node_id} has a copy and no vote. With a vote it counts for majorities: it should `
        + 'be as reliable as the others.'],
      confirm: `Give node ${node_id} a vote`,
      act: () => act('promote', { node_id }),
    });
  }

  /** @param {number} node_id */
  remove(node_id) {
    const left = (this.live.cluster?.members ?? []).filter((m) => m.node_id !== node_id && m.role !== 'learner');
    void question({
      title: `Remove node ${node_id} from the cluster?`,
      says: [`Node ${node_id} is told, stops, and is refused from then on; its data directory stays on its `
        + 'machine, but its number is never used again.',
      left.length === 0 ? 'It is the last one with a vote: the cluster will refuse.'
        : `Left with a vote: ${list(left.map((m) => `node ${m.node_id}`))}; `
          + `${Math.floor((left.length - 1) / 2)} of them may fail before writes stop.`],
      confirm: `Remove node ${node_id}`,
      danger: true,
      act: () => act('remove', { node_id }),
    });
  }

  /** A node joins by itself; this shows how to start one. */
  add() {
    const joins = (this.live.cluster?.members ?? []).filter((m) => m.reachable).map((m) => m.address);
    void question({
      title: 'Add a member',
      says: ['Start a node on its machine, and it appears here by itself. It comes in without a vote, is sent '
        + 'what it lacks, and votes once it has caught up; no write waits for it. With --learner it '
        + 'never votes.'],
      command: `raftsql serve --data-dir ./raftsql-data --listen HOST:4001 --join ${joins.join(',')}`,
    });
  }

  snapshot() {
    const here = this.me.node_id;
    void question({
      title: `Take a snapshot on node ${here}?`,
      says: [`Node ${here} makes its database durable up to the newest entry and drops the log before it, but `
        + 'for a tail. Nodes do this by themselves when their log grows long. Writes go on.'],
      confirm: 'Take a snapshot',
      act: () => act('snapshot'),
    });
  }

  verify() {
    void question({
      title: 'Compare all copies?',
      says: ['A marker goes through the log, and at exactly that place every node reads all of its rows and '
        + 'sums them up. The sums are compared; a difference names the tables and raises an alarm. '
        + 'Reading takes a while with much data; writes go on.'],
      confirm: 'Compare all copies',
      act: () => act('verify'),
    });
  }

  backup() {
    void question({
      title: 'Download a backup?',
      says: ['This node copies its database as it is at one moment and sends it: a plain SQLite file, with '
        + 'every table that there is. Writes go on.'],
      confirm: 'Download a backup',
      act: async () => {
        await request('GET', 'me');
        download('api/backup');
        return 'The download of the backup has begun.';
      },
    });
  }
}

/** Show the time that the archive covers, and the last writes with the commands that undo each. */
function showArchive() {
  let reading = new AbortController();
  const table = h('input', { type: 'search', placeholder: 'All tables', 'aria-label': 'Only writes that name this table',
    spellcheck: 'false', autocapitalize: 'none' });
  const found = h('div', { 'aria-live': 'polite' });

  async function read() {
    reading.abort();
    reading = new AbortController();
    const { signal } = reading;
    fill(found, h('p', {}, 'Reading the archive …'));
    try {
      const { moments, since, writes } = await request('GET', `archive?table=${encodeURIComponent(table.value.trim())}`, undefined, signal);
      fill(found, h('p', {}, `There are ${moments}.`),
        since && h('p', {}, `Only what was written since ${since} was read; raftsql history reads on.`),
        writes.length ? h('div', { class: 'scroll' }, h('table', { class: 'columns-table writes' },
          tableHead(['Entry', 'Time (UTC)', 'User', 'Times', 'Statement']),
          h('tbody', {}, writes.map(writeRow)))) : h('p', { class: 'empty' }, 'No writes.'));
    } catch (error) {
      if (!signal.aborted) fill(found, h('p', { class: 'trouble', role: 'alert' }, message(error)));
    }
  }

  const dialog = h('dialog', { class: 'keys', 'aria-labelledby': 'archive' },
    h('h2', { id: 'archive' }, 'Archive'),
    h('form', { class: 'inline narrowing', onsubmit: (/** @type {Event} */ event) => { event.preventDefault(); void read(); } },
      table, h('button', {}, 'Show')),
    found,
    closeButtons());
  void showDialog(dialog).then(() => reading.abort());
  void read();
}

/** @param {{entry: number, time: string, user: string, times: number, text: string}} write */
function writeRow({ entry, time, user, times, text }) {
  // Missing and damaged pieces have a line too, and no times.
  const statement = times === 0 ? text : h('details', {}, h('summary', {}, text),
    h('p', {}, 'The moment before, beside the cluster, or in its place:'),
    [`raftsql branch before --entry ${entry - 1}`, `raftsql restore --entry ${entry - 1}`].map((command) =>
      h('pre', { class: 'command', tabIndex: 0 }, command)));
  return h('tr', {}, [entry, time.replace(' UTC', ''), user, times && count(times), statement].map((cell) => h('td', {}, cell)));
}
