// @ts-check
/**
 * Requests to the node that served this page, and its stream of events.
 *
 * A refusal is a `Refused` with the node's message, a missing answer a `ConnectionLost`. An expired login
 * is announced by `events`.
 */

/** The node refused the request. */
export class Refused extends Error {
  /** @param {number} status @param {Record<string, any>} problem */
  constructor(status, problem) {
    super(String(problem.message ?? `the node answered with status ${status}`));
    this.status = status;
    this.kind = String(problem.kind ?? 'unknown');
    /** In code points. @type {number | null} */
    this.start = problem.start ?? null;
    /** @type {number | null} */
    this.end = problem.end ?? null;
    this.hint = String(problem.hint ?? '');
  }
}

/** The node did not answer. */
export class ConnectionLost extends Error {}

/** Dispatches `expired` when a request finds that the login has expired. */
export const events = new EventTarget();

/** A page of another origin can't set the first: the node allows no CORS. */
const HEADERS = { 'X-Raftsql-Console': '1', 'Content-Type': 'application/json' };

/** Send a request that outlives the page; its answer is lost. @param {string} path */
export function sendBeacon(path) {
  fetch(`api/${path}`, { method: 'POST', headers: HEADERS, body: '{}', keepalive: true }).catch(() => {});
}

/**
 * Send a request, and return the response before its body has arrived.
 * @param {string} method
 * @param {string} path
 * @param {unknown} [body]
 * @param {AbortSignal} [signal]
 */
export async function send(method, path, body, signal) {
  let response;
  try {
    response = await fetch(`api/${path}`, {
      method,
      headers: method === 'GET' ? {} : HEADERS,
      body: method === 'POST' ? JSON.stringify(body ?? {}) : undefined,
      signal,
      cache: 'no-store',
    });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ConnectionLost('the node does not answer');
  }
  if (!response.ok) throw await refusal(response, path);
  return response;
}

/** @param {Response} response @param {string} path */
async function refusal(response, path) {
  let problem = {};
  try {
    problem = (await response.json()).error ?? {};
  } catch {
    // Not ours: a proxy's page, perhaps. Only its status is known.
  }
  // These two requests handle the answer themselves.
  const own = path === 'login' || path === 'me';
  if (response.status === 401 && !own) events.dispatchEvent(new Event('expired'));
  return new Refused(response.status, problem);
}

/**
 * Send a request, and return its whole answer.
 * @param {string} method @param {string} path @param {unknown} [body] @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function request(method, path, body, signal) {
  return (await send(method, path, body, signal)).json();
}

/**
 * The lines of a streamed answer, each with its length. Leaving the loop ends the request.
 * @param {Response} response
 * @returns {AsyncGenerator<[any, number]>}
 */
export async function* lines(response) {
  if (response.body === null) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let unfinished = '';
  try {
    for (;;) {
      const { value, done } = await read(reader);
      const parts = (unfinished + (done ? '\n' : value)).split('\n');
      unfinished = parts.pop() ?? '';
      for (const line of parts) if (line.trim()) yield [JSON.parse(line), line.length];
      if (done) return;
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** @param {ReadableStreamDefaultReader<string>} reader @returns {Promise<any>} */
async function read(reader) {
  try {
    return await reader.read();
  } catch (error) {
    if (error instanceof DOMException && error.name === 'AbortError') throw error;
    throw new ConnectionLost('the node went away in the middle of its answer');
  }
}

/** The message of anything that was thrown. @param {unknown} error */
export function message(error) {
  return error instanceof Error ? error.message : String(error);
}

/** @param {number} ms */
export function sleep(ms) {
  return new Promise((done) => setTimeout(done, ms));
}

// Events of the node: the cluster's state every second, and others when they happen.
//
// A browser allows six connections to a node for all of its pages, and a stream takes one. So a page that
// is left closes its stream, and a hidden page does when another one listens or a table is live. Shown
// again, it continues and dispatches `resumed`. When a stream ends, `user` has the logged-in user, who may
// have changed.

/**
 * @typedef {object} Member
 * @property {number} node_id
 * @property {string} address
 * @property {'leader' | 'follower' | 'learner' | 'candidate'} role
 * @property {number | null} term
 * @property {number | null} applied
 * @property {number | null} lag
 * @property {number | null} latency_ms
 * @property {number | null} disk_bytes
 * @property {number | null} memory_bytes
 * @property {string | null} version
 * @property {boolean} reachable
 * @property {string | null} [console] the URL of its own console
 */
/**
 * The transaction that has the writer. Only administrators get its user, client and statement.
 * @typedef {object} Holder
 * @property {number} transaction
 * @property {number} held_seconds
 * @property {number} others_waiting
 * @property {string | null} [user]
 * @property {string} [client]
 * @property {string} [statement]
 */
/**
 * @typedef {object} Cluster
 * @property {number | null} leader
 * @property {number} term
 * @property {Member[]} members
 * @property {{writes: number, reads: number, write_p50_ms: number | null, write_p99_ms: number | null}} rates
 * @property {string[]} alarms
 * @property {Holder | null} writer_held_by
 */
/** @typedef {{at_ms: number, kind: string, text: string}} Happened */

const PAUSE_MS = { first: 250, most: 4000 };
/** A node without an event for this long is unreachable; it sends one every second. */
const SILENCE_MS = 5000;

export class Live extends EventTarget {
  /** @type {EventSource | null} */
  source = null;
  /** @type {'stopped' | 'running' | 'suspended'} */
  mode = 'stopped';
  connected = true;
  lastEventAt = Date.now();
  pause = PAUSE_MS.first;
  timer = 0;
  /** @type {Cluster | null} */
  cluster = null;
  /** The table whose rows are sent whenever they change. */
  table = '';
  others = new BroadcastChannel('raftsql.listening');

  constructor() {
    super();
    this.others.addEventListener('message', () => document.hidden && this.suspend());
    addEventListener('pagehide', () => this.suspend());
    addEventListener('pageshow', () => this.resume());
    document.addEventListener('visibilitychange', () => {
      if (!document.hidden) this.resume();
      else if (this.table) this.suspend();
    });
    // A node may hang while its connection stays open.
    setInterval(() => this.source !== null && Date.now() - this.lastEventAt > SILENCE_MS && this.reconnect(), 1000);
  }

  /** @param {string} name @param {(detail: any) => unknown} listener */
  on(name, listener) {
    this.addEventListener(name, (event) => listener(/** @type {CustomEvent} */ (event).detail));
  }

  /** @param {string} name @param {unknown} [detail] */
  emit(name, detail) {
    this.dispatchEvent(new CustomEvent(name, { detail }));
  }

  /** Open the stream. */
  start() {
    this.stop();
    this.mode = 'running';
    this.others.postMessage('');
    this.source = new EventSource(`api/events?table=${encodeURIComponent(this.table)}`);
    this.lastEventAt = Date.now();
    for (const name of ['cluster', 'happened', 'table']) {
      this.source.addEventListener(name, (event) => this.receive(name, JSON.parse(event.data)));
    }
    this.source.addEventListener('error', () => this.reconnect());
  }

  /** Receive a table's rows, now and whenever they change; '' ends that. @param {string} table */
  follow(table) {
    if (!table && !this.table) return;
    this.table = table;
    if (this.mode === 'running') this.start();
  }

  stop() {
    this.mode = 'stopped';
    clearTimeout(this.timer);
    this.source?.close();
    this.source = null;
  }

  /** Close the stream until this page is shown again. */
  suspend() {
    if (this.mode !== 'running') return;
    this.stop();
    this.mode = 'suspended';
  }

  resume() {
    if (this.mode !== 'suspended') return;
    this.start();
    this.emit('resumed');
    this.checkUser().catch(() => {});
  }

  async checkUser() {
    this.emit('user', await request('GET', 'me', undefined, AbortSignal.timeout(SILENCE_MS)));
  }

  /** @param {string} name @param {any} detail */
  receive(name, detail) {
    this.lastEventAt = Date.now();
    this.pause = PAUSE_MS.first;
    if (name === 'cluster') this.cluster = detail;
    this.setConnected(true);
    this.emit(name, detail);
  }

  async reconnect() {
    this.source?.close();
    this.source = null;
    if (this.mode !== 'running') return;
    this.setConnected(false);
    try {
      await this.checkUser();
    } catch (error) {
      if (error instanceof Refused && error.status === 401) {
        this.stop(); // The login starts it again.
        events.dispatchEvent(new Event('expired'));
      }
    }
    if (this.mode !== 'running') return;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.source === null && this.start(), this.pause);
    this.pause = Math.min(this.pause * 2, PAUSE_MS.most);
  }

  /** @param {boolean} connected */
  setConnected(connected) {
    if (connected === this.connected) return;
    this.connected = connected;
    this.emit('connected', connected);
  }
}
