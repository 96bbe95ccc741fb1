// @ts-check
/** Administrative actions. Each opens a dialog that explains the action and asks for confirmation. */

import { message, request, DATABASE } from './api.js';
import { closeButtons, count, download, fill, h, joinWithAnd, confirmAction, showDialog, tableHead } from './dom.js';

/** The option without which a suggested command would run on `main`. */
const URL_OPTION = DATABASE === 'main' ? '' : ` --url raftsql://HOST:PORT/${DATABASE}`;

/** All databases have the members of `main`. */
const CAN_CHANGE_MEMBERS = DATABASE === 'main';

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
      CAN_CHANGE_MEMBERS ? this.button('Add member', () => this.add()) : null,
      this.button('Compact', () => this.compact()),
      this.button('Verify', () => this.verify()),
      this.button('Backup', () => this.backup()),
      me.archive ? this.button('Archive', showArchive) : null);
    this.note = this.allowed ? null : h('p', { class: 'note' },
      `Changing the cluster requires the admin role; ${me.user} has the ${me.role} role.`);
  }

  /** @param {string} text @param {() => void} onclick @param {string} [name] the label in the command palette */
  button(text, onclick, name = text) {
    return h('button', { class: 'small', onclick, disabled: !this.allowed, 'data-action': name }, text);
  }

  /** Create the action buttons for a member. @param {number} id */
  memberButtons(id) {
    const transferButton = this.button('Make leader', () => this.transfer(id), `Make node ${id} leader`);
    const promoteButton = this.button('Promote', () => this.promote(id), `Promote node ${id}`);
    const remove = this.button('Remove', () => this.remove(id), `Remove node ${id}`);
    return {
      element: h('div', { class: 'actions' }, transferButton, ...(CAN_CHANGE_MEMBERS ? [promoteButton, remove] : [])),
      /** @param {Member} member @param {number | null} leader */
      update: (member, leader) => {
        transferButton.hidden = member.role === 'leader' || member.role === 'learner';
        promoteButton.hidden = member.role !== 'learner';
        transferButton.disabled = !this.allowed || leader === null || !member.reachable;
      },
    };
  }

  /** @param {number} to */
  transfer(to) {
    const from = this.live.cluster?.leader ?? null;
    void confirmAction({
      title: `Transfer leadership to node ${to}?`,
      paragraphs: [`Node ${from} stops accepting writes, waits for node ${to} to catch up, and transfers leadership. `
        + 'Writes pause for a few milliseconds, and none are lost. Open transactions are rolled back.'],
      confirm: 'Transfer leadership',
      act: () => act('transfer', { node_id: to }),
    });
  }

  /** @param {number} transaction */
  unlock(transaction) {
    void confirmAction({
      title: 'Roll back this transaction?',
      paragraphs: ['All of its changes are discarded, and blocked writes resume immediately. The application that '
        + 'owns the transaction receives an error and can retry it.'],
      confirm: 'Roll back transaction',
      danger: true,
      act: () => act('unlock', { id: transaction }),
    });
  }

  /** @param {number} node_id */
  promote(node_id) {
    void confirmAction({
      title: `Promote node ${node_id} to a voter?`,
      paragraphs: [`Node ${node_id} is a learner, so it has a copy of the data but no vote. As a voter it counts `
        + 'toward the majority, so it should be as reliable as the other voters.'],
      confirm: `Promote node ${node_id}`,
      act: () => act('promote', { node_id }),
    });
  }

  /** @param {number} node_id */
  remove(node_id) {
    const remainingVoters = (this.live.cluster?.members ?? []).filter((m) => m.node_id !== node_id && m.role !== 'learner');
    void confirmAction({
      title: `Remove node ${node_id} from the cluster?`,
      paragraphs: [`Node ${node_id} shuts down, and the cluster rejects it from then on. Its data directory is not `
        + 'deleted, but its ID cannot be reused.',
      remainingVoters.length === 0 ? 'This node is the last voter, so the cluster will reject the request.'
        : `Remaining voters: ${joinWithAnd(remainingVoters.map((m) => `node ${m.node_id}`))}. `
          + `The cluster can then tolerate the failure of ${Math.floor((remainingVoters.length - 1) / 2)} of them.`],
      confirm: `Remove node ${node_id}`,
      danger: true,
      act: () => act('remove', { node_id }),
    });
  }

  /** Show the command that starts a new node, which then joins automatically. */
  add() {
    const addresses = (this.live.cluster?.members ?? []).filter((m) => m.reachable).map((m) => m.address);
    void confirmAction({
      title: 'Add a member',
      paragraphs: ['Run this command on the new machine. The node joins as a learner, receives a copy of the data, '
        + 'and becomes a voter once it has caught up. Writes continue in the meantime. With --learner, '
        + 'the node remains a learner.'],
      command: `raftsql serve --data-dir ./raftsql-data --listen HOST:4001 --join ${addresses.join(',')}`,
    });
  }

  compact() {
    const nodeId = this.me.node_id;
    void confirmAction({
      title: `Compact the log of node ${nodeId}?`,
      paragraphs: [`Node ${nodeId} syncs its database to disk and discards all but the most recent log entries. `
        + 'Nodes also do this automatically as the log grows. Writes are not blocked.'],
      confirm: 'Compact the log',
      act: () => act('compact'),
    });
  }

  verify() {
    void confirmAction({
      title: 'Verify the replicas?',
      paragraphs: ['Every node computes a checksum of all its rows at the same log index. If the checksums differ, '
        + 'the cluster raises an alert. This can take a while for a large database. Writes are not blocked.'],
      confirm: 'Verify replicas',
      act: () => act('verify'),
    });
  }

  backup() {
    void confirmAction({
      title: 'Download a backup?',
      paragraphs: ['The backup is a consistent copy of the whole database in an ordinary SQLite file. '
        + 'Writes are not blocked while it is taken.'],
      confirm: 'Download a backup',
      act: async () => {
        await request('GET', 'me');
        download('api/backup');
        return 'The download has started.';
      },
    });
  }
}

/** Show the archive's time range and latest writes, with the commands that restore to before each write. */
function showArchive() {
  let controller = new AbortController();
  const table = h('input', { type: 'search', placeholder: 'All tables', 'aria-label': 'Filter by table',
    spellcheck: 'false', autocapitalize: 'none' });
  const content = h('div', { 'aria-live': 'polite' });

  async function read() {
    controller.abort();
    controller = new AbortController();
    const { signal } = controller;
    fill(content, h('p', {}, 'Reading the archive …'));
    try {
      const { range, since, writes } = await request('GET', `archive?table=${encodeURIComponent(table.value.trim())}`, undefined, signal);
      fill(content, h('p', {}, `Archive: ${range}.`),
        since && h('p', {}, `Only writes since ${since} were searched. Use raftsql history to search further back.`),
        writes.length ? h('div', { class: 'scroll' }, h('table', { class: 'columns-table writes' },
          tableHead(['Index', 'Time (UTC)', 'User', 'Executions', 'Statement']),
          h('tbody', {}, writes.map(writeRow)))) : h('p', { class: 'empty' }, 'No writes.'));
    } catch (error) {
      if (!signal.aborted) fill(content, h('p', { class: 'error', role: 'alert' }, message(error)));
    }
  }

  const dialog = h('dialog', { class: 'keys', 'aria-labelledby': 'archive' },
    h('h2', { id: 'archive' }, 'Archive'),
    h('form', { class: 'inline filter', onsubmit: (/** @type {Event} */ event) => { event.preventDefault(); void read(); } },
      table, h('button', {}, 'Show')),
    content,
    closeButtons());
  void showDialog(dialog).then(() => controller.abort());
  void read();
}

/** @param {{entry: number, time: string, user: string, executions: number, text: string}} write */
function writeRow({ entry, time, user, executions, text }) {
  // A missing or corrupted segment is listed as a row with zero executions.
  const statement = executions === 0 ? text : h('details', {}, h('summary', {}, text),
    h('p', {}, 'To restore the state before this write, either in a separate cluster or in this one:'),
    [`raftsql branch before --entry ${entry - 1}${URL_OPTION}`, `raftsql restore --entry ${entry - 1}${URL_OPTION}`].map((command) =>
      h('pre', { class: 'command', tabIndex: 0 }, command)));
  return h('tr', {}, [entry, time.replace(' UTC', ''), user, executions && count(executions), statement].map((cell) => h('td', {}, cell)));
}
