// @ts-check
/**
 * The client for the console's HTTP API and event stream.
 *
 * An error response throws an `ApiError` with the node's message, and a network failure throws a
 * `ConnectionLost`. If the login has expired, `events` also dispatches `expired`.
 */

/** The node responded with an error. */
export class ApiError extends Error {
  /** @param {number} status @param {Record<string, any>} details */
  constructor(status, details) {
    super(String(details.message ?? `the node responded with status ${status}`));
    this.status = status;
    this.kind = String(details.kind ?? 'unknown');
    /** The offset of the error in the SQL, in code points. @type {number | null} */
    this.start = details.start ?? null;
    /** @type {number | null} */
    this.end = details.end ?? null;
    this.hint = String(details.hint ?? '');
  }
}

/** The node did not respond. */
export class ConnectionLost extends Error {}

/** Dispatches `expired` when a request fails because the login has expired. */
export const events = new EventTarget();

/** The custom header prevents CSRF: the node doesn't enable CORS, so other origins cannot set it. */
const HEADERS = { 'X-Raftsql-Console': '1', 'Content-Type': 'application/json' };

/** Send a request that completes even if the page unloads, and ignore the response. @param {string} path */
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
    throw new ConnectionLost('the node is not responding');
  }
  if (!response.ok) throw await toApiError(response, path);
  return response;
}

/** @param {Response} response @param {string} path */
async function toApiError(response, path) {
  let details = {};
  try {
    details = (await response.json()).error ?? {};
  } catch {
    // The body is not the node's JSON. It may be a proxy's error page, so use only the status.
  }
  // The callers of these two endpoints handle status 401 themselves.
  const handledByCaller = path === 'login' || path === 'me';
  if (response.status === 401 && !handledByCaller) events.dispatchEvent(new Event('expired'));
  return new ApiError(response.status, details);
}

/**
 * Send a request, and return the parsed JSON response.
 * @param {string} method @param {string} path @param {unknown} [body] @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function request(method, path, body, signal) {
  return (await send(method, path, body, signal)).json();
}

/**
 * Yield each parsed line of a streamed response with its length. Stopping early cancels the request.
 * @param {Response} response
 * @returns {AsyncGenerator<[any, number]>}
 */
export async function* lines(response) {
  if (response.body === null) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = '';
  try {
    for (;;) {
      const { value, done } = await read(reader);
      const parts = (buffer + (done ? '\n' : value)).split('\n');
      buffer = parts.pop() ?? '';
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
    throw new ConnectionLost('the connection was lost during the response');
  }
}

/** Return the message of any thrown value. @param {unknown} error */
export function message(error) {
  return error instanceof Error ? error.message : String(error);
}

/** @param {number} ms */
export function sleep(ms) {
  return new Promise((done) => setTimeout(done, ms));
}

// The event stream delivers the cluster state once per second, and timeline events as they occur.
//
// Browsers allow only six connections per host across all tabs, and each stream uses one. A tab therefore
// closes its stream when it unloads. A hidden tab also closes it if another tab opens a stream, or if it is
// watching a table. When the tab becomes visible, it reconnects and dispatches `resumed`. After a stream
// ends, the `user` event reports the logged-in user, who may have changed in another tab.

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
 * @property {string | null} [console] the URL of the member's console
 */
/**
 * The transaction that holds the write lock. Only administrators see its user, client and statement.
 * @typedef {object} Holder
 * @property {number} transaction
 * @property {number} held_seconds
 * @property {number} blocked_writers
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
 * @property {string[]} alerts
 * @property {{name: string, leader: number | null, ready_nodes: number, size_bytes: number, problem: string | null}[]} databases
 * @property {Holder | null} write_lock_holder
 */
/** @typedef {{at_ms: number, kind: string, text: string}} TimelineEvent */

const BACKOFF_MS = { initial: 250, max: 4000 };
/** Time without an event after which the node is considered unreachable. It sends one every second. */
const IDLE_TIMEOUT_MS = 5000;

export class Live extends EventTarget {
  /** @type {EventSource | null} */
  source = null;
  /** @type {'stopped' | 'running' | 'suspended'} */
  mode = 'stopped';
  connected = true;
  lastEventAt = Date.now();
  backoff = BACKOFF_MS.initial;
  timer = 0;
  /** @type {Cluster | null} */
  cluster = null;
  /** The name of the watched table, whose rows the node sends after every change. */
  table = '';
  otherTabs = new BroadcastChannel('raftsql.listening');

  constructor() {
    super();
    this.otherTabs.addEventListener('message', () => document.hidden && this.suspend());
    addEventListener('pagehide', () => this.suspend());
    addEventListener('pageshow', () => this.resume());
    document.addEventListener('visibilitychange', () => {
      if (!document.hidden) this.resume();
      else if (this.table) this.suspend();
    });
    // A node may hang while its connection stays open.
    setInterval(() => this.source !== null && Date.now() - this.lastEventAt > IDLE_TIMEOUT_MS && this.reconnect(), 1000);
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
    this.otherTabs.postMessage('');
    this.source = new EventSource(`api/events?table=${encodeURIComponent(this.table)}`);
    this.lastEventAt = Date.now();
    for (const name of ['cluster', 'timeline', 'table']) {
      this.source.addEventListener(name, (event) => this.receive(name, JSON.parse(event.data)));
    }
    this.source.addEventListener('error', () => this.reconnect());
  }

  /** Watch a table, or stop watching if the name is empty. @param {string} table */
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

  /** Close the stream until this tab becomes visible again. */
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
    this.emit('user', await request('GET', 'me', undefined, AbortSignal.timeout(IDLE_TIMEOUT_MS)));
  }

  /** @param {string} name @param {any} detail */
  receive(name, detail) {
    this.lastEventAt = Date.now();
    this.backoff = BACKOFF_MS.initial;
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
      if (error instanceof ApiError && error.status === 401) {
        this.stop(); // A successful login restarts the stream.
        events.dispatchEvent(new Event('expired'));
      }
    }
    if (this.mode !== 'running') return;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.source === null && this.start(), this.backoff);
    this.backoff = Math.min(this.backoff * 2, BACKOFF_MS.max);
  }

  /** @param {boolean} connected */
  setConnected(connected) {
    if (connected === this.connected) return;
    this.connected = connected;
    this.emit('connected', connected);
  }
}

const [, ROOT = '', NAME = 'main'] = location.pathname.match(/^(.*?)(?:\/db\/([^/]+))?\/console\/$/) ?? [];

/** The database that this page's URL selects. */
export const DATABASE = NAME;

/** Return the path of a database's console. @param {string} database */
export function consolePath(database) {
  return `${ROOT}${database === 'main' ? '' : `/db/${encodeURIComponent(database)}`}/console/`;
}

/** Return the name under which a setting is saved for this database alone. @param {string} name */
export function perDatabase(name) {
  return DATABASE === 'main' ? name : `db.${DATABASE}.${name}`;
}
