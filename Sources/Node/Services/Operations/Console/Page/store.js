// The data that the page shows. A view requests a resource while it renders, and receives its current state:
// `{data, error}`, where both are undefined at first. A resource is refreshed for as long as each render requests it, and
// is forgotten by the first render that does not. So the page holds only the data that it shows.

import { api, request, setToken } from "./api.js";

/** The most pages that one list follows. A filter can make the node return many short ones. */
const MAX_PAGES = 20;
/** A node reads finished work from its disk. More than `FEW_FINISHED` items are read only every `REREAD_MS`, or after a change. */
const [FEW_FINISHED, REREAD_MS] = [10, 30_000];
const UNFINISHED = ["open", "claimed", "waiting", "running", "paused"];

const resources = new Map();
let [draw, isScheduled] = [() => {}, false];

/** Schedules a render. */
export function invalidate() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    for (const resource of resources.values()) resource.isUsed = false;
    draw();
    for (const [key, resource] of resources) {
      if (resource.isUsed) continue;
      resource.close?.();
      resources.delete(key);
    }
  }, 10);
}

async function load(resource) {
  resource.dueAt = Infinity;
  const [version, began] = [(resource.version += 1), Date.now()];
  let state;
  try {
    state = await resource.fetch(resource.state);
  } catch (error) {
    // During an outage the last data is more useful than an error, and the health line reports the outage.
    state = [0, 503].includes(error.status) && resource.state.data !== undefined ? { ...resource.state, isStale: true } : { error };
  }
  if (version !== resource.version) return;
  const isTransient = state.isStale || [0, 429, 503].includes(state.error?.status);
  // A slow or large response is requested less often.
  const pauseMs = isTransient ? Math.min(resource.everyMs, 1_000) : Math.max(resource.everyMs, Math.min(3 * (Date.now() - began), 5 * resource.everyMs));
  // A repeated invalid token would get this host blocked.
  resource.dueAt = state.error?.status === 401 ? Infinity : Date.now() + pauseMs;
  resource.state = state;
  invalidate();
}

/** The state of the resource `key`. `fetch` turns the last state into a new one, and is called again `everyMs` after each result. */
export function useResource(key, fetch, everyMs = 2_000) {
  const isNew = !resources.has(key);
  if (isNew) resources.set(key, { state: {}, version: 0 });
  const resource = Object.assign(resources.get(key), { fetch, everyMs, isUsed: true });
  if (isNew) load(resource);
  return resource.state;
}

/** A long-lived object such as a subscription. `open` returns it, with a method `close`. */
export function useHandle(key, open) {
  if (!resources.has(key)) resources.set(key, open());
  return Object.assign(resources.get(key), { isUsed: true });
}

/** The response to a GET request. */
export const use = (path, { everyMs, ...options } = {}) =>
  useResource(`${options.at ?? ""}${path.text}`, () => request("GET", path, options), everyMs);

/** Up to `limit` items of a list, and the cursor of the `next` ones. */
export async function list(path, { limit = 50, cursor, maxPages = MAX_PAGES } = {}) {
  let [items, next] = [[], cursor];
  for (let pages = 0; pages === 0 || (next && items.length < limit && pages < maxPages); pages += 1) {
    const page = await request("GET", path.with({ limit: limit - items.length, cursor: next }));
    [items, next] = [items.concat(page.data), page.next];
  }
  return { data: items, next };
}

export const useList = (path, { everyMs, ...options } = {}) =>
  useResource(`list ${path.with(options).text}`, () => list(path, options), everyMs);

/** A resource that is costly to read. For `REREAD_MS`, its data is kept for as long as `canKeep` accepts it. */
export function useCostly(key, fetch, canKeep, everyMs) {
  const refresh = async (last) =>
    !last.isStale && Date.now() - last.readAt < REREAD_MS && (await canKeep(last.data)) ? last : { ...(await fetch()), readAt: Date.now() };
  return useResource(key, refresh, everyMs);
}

/** A list of tasks or executions. If many have finished, it polls only the newest item and the unfinished ones, until those change. */
export function useWorkList(path, { everyMs, ...options } = {}) {
  const digest = (items) => JSON.stringify(items.map(({ id, status, attempts }) => [id, status, attempts?.length]));
  const beginsWith = async (items, status) =>
    items.length === 0 || digest((await list(path.with({ status }), { ...options, limit: items.length })).data) === digest(items);
  const isUnchanged = async (items) => {
    if (items.filter(({ status }) => !UNFINISHED.includes(status)).length <= FEW_FINISHED) return false;
    const unfinished = UNFINISHED.map((status) => beginsWith(items.filter((item) => item.status === status), status));
    return (await Promise.all([beginsWith(items.slice(0, 1)), ...unfinished])).every(Boolean);
  };
  return useCostly(`work ${path.with(options).text}`, () => list(path, options), isUnchanged, everyMs);
}

/** Whether the viewer has a grant such as `write task refund`. It only hides actions; the node decides. */
export function useGrant(grant) {
  if (useViewer().data?.grants.includes("everything") && !grant.startsWith("manage")) return true;
  const { data, error } = use(api`/api/access/check`.with({ grant }), { everyMs: 30_000 });
  // A name with a space is not a valid pattern.
  return data?.allowed ?? error?.status === 400;
}

export const useViewer = () => use(api`/api/access/me`, { everyMs: 5_000 });

function reload() {
  for (const resource of resources.values()) if (resource.fetch) load(resource);
}

/** Reloads the page's data when the status of some work changes, because its details would contradict it until their next refresh. */
export function followStatus({ id, status, completed_at }) {
  const state = `${status} ${completed_at}`;
  const seen = useHandle(`status ${id}`, () => ({ state }));
  if (seen.state !== state) reload();
  seen.state = state;
}

/** Sends a write, and then reloads all that the page shows. */
export async function write(method, path, body, headers) {
  try {
    return (await request(method, path, { body, headers })).data;
  } finally {
    reload();
  }
}

/** Changes the token, and forgets all that was read with the old one. It does not reload the page, whose node may be gone. */
export function signIn(token) {
  setToken(token);
  for (const resource of resources.values()) resource.close?.();
  resources.clear();
  invalidate();
}

/** Starts rendering with `render`. Nothing is refreshed while the tab is hidden. */
export function start(render) {
  draw = render;
  invalidate();
  setInterval(() => {
    for (const resource of resources.values()) if (!document.hidden && resource.dueAt <= Date.now()) load(resource);
  }, 200);
}
