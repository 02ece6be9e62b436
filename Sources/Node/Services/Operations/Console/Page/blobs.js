// The files that a value refers to (docs/reference/blobs.md).
//
// An agent chooses a blob's bytes, name and media type, so the browser never gets to interpret them as a document. They
// become text, a saved file without a type, or an image whose type comes from its signature.

import { api, parse, request } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, describeFile, isReference, line } from "./format.js";
import { invalidate, useHandle } from "./store.js";

/** The files of one value that are shown at first. */
const PAGE = 10;
/** The largest image or moved value that the page loads. */
const MAX_BYTES = 8 << 20;
/** A small file can hold a huge image, and each decoded pixel takes four bytes. */
const MAX_PIXELS = 25_000_000;
/** A node may first have to fetch a blob from a peer. */
const TIMEOUT_MS = 60_000;

/** The raster formats by their first bytes (MIME Sniffing standard, section 6.1). */
const SIGNATURES = new Map([
  ["image/png", /^\x89PNG\r\n\x1a\n/], ["image/jpeg", /^\xff\xd8\xff/], ["image/gif", /^GIF8[79]a/], ["image/webp", /^RIFF.{4}WEBPVP/s],
]);

/** Nothing inside a reference counts, because `contains` only repeats the references in the blob. */
function findReferences(value) {
  const [found, queue] = [new Map(), [value]];
  for (const item of queue) {
    // A part of a task has the name and type of its file beside the reference.
    const children = isReference(item.blob) ? { ...item, blob: { name: item.filename, media_type: item.media_type, ...item.blob } } : item;
    if (isReference(item)) found.set(`${item.$blob} ${describeFile(item).name}`, item);
    else for (const child of Object.values(children)) if (child && typeof child === "object") queue.push(child);
  }
  return [...found];
}

/** A value is rendered many times, but searched only once. */
const searched = new WeakMap();

const fetchBlob = async ({ $blob }, binary) => (await request("GET", api`/api/blobs/${$blob}`, { binary, timeoutMs: TIMEOUT_MS })).data;

/** Saves a text or a `Blob`. An object URL has the page's origin, so it gets a type that no browser shows, and is revoked at once. */
export function save(content, name) {
  const address = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href: address, download: name }).click();
  URL.revokeObjectURL(address);
}

/** One use of a blob. Its `state` has `receivedBytes` while it runs, and then `data` or an `error`. */
class Transfer {
  state = {};
  #cancellation;

  get isRunning() {
    return "receivedBytes" in this.state;
  }

  async start(run) {
    this.close();
    const { signal } = (this.#cancellation = new AbortController());
    const progress = (this.state = { receivedBytes: 0 });
    const onProgress = (receivedBytes) => Object.assign(progress, { receivedBytes });
    const result = await run({ signal, onProgress }).then((data) => ({ data }), (error) => ({ error }));
    if (!signal.aborted) this.state = result;
    invalidate();
  }

  close() {
    this.#cancellation?.abort();
    this.state = {};
    invalidate();
  }
}

/** Returns an image as a `data:` URL. */
async function loadImage(reference, options) {
  const blob = await fetchBlob(reference, { ...options, maxBytes: MAX_BYTES });
  const start = String.fromCharCode(...new Uint8Array(await blob.slice(0, 16).arrayBuffer()));
  const [type] = [...SIGNATURES].find(([, signature]) => signature.test(start)) ?? [];
  if (!type) throw new Error("This is not a PNG, JPEG, GIF or WebP image.");
  const [reader, image] = [new FileReader(), new Image()];
  await new Promise((onloadend) => Object.assign(reader, { onloadend }).readAsDataURL(new Blob([blob], { type })));
  // Loading reads the dimensions. The browser decodes the pixels only to draw them.
  await new Promise((done) => Object.assign(image, { onload: done, onerror: done, src: reader.result }));
  if (!image.naturalWidth) throw new Error("This image is damaged.");
  if (image.naturalWidth * image.naturalHeight > MAX_PIXELS) throw new Error("This image has too many pixels to show. Download it.");
  return reader.result;
}

/** Images load one after another, which leaves the browser's few connections to the page's other requests. */
let lastImage = Promise.resolve();

/** An image that is in memory only while one of its frames is visible. A frame has a fixed height, so nothing below it moves. */
function preview(reference, name) {
  const transfer = useHandle(`image ${reference.$blob}`, () => Object.assign(new Transfer(), { frames: new Set() }));
  const { frames, state } = transfer;
  const onvisible = (frame, isVisible) => {
    if (isVisible && !frames.size) transfer.start((options) => (lastImage = lastImage.catch(() => {}).then(() => loadImage(reference, options))));
    if (isVisible) frames.add(frame);
    else if (frames.delete(frame) && !frames.size) transfer.close();
  };
  return h("div.preview", { onvisible }, state.data ? h("img", { src: state.data, alt: name }) : h("span.muted", {}, line(state.error?.message ?? "Loading…", 300)));
}

async function loadValue(reference, options) {
  const text = await (await fetchBlob(reference, { ...options, maxBytes: MAX_BYTES })).text();
  try {
    return parse(text);
  } catch {
    throw new Error("This is not JSON. Download it.");
  }
}

function file(key, reference, renderValue) {
  const { name, details } = describeFile(reference);
  const [download, moved] = ["download", "value"].map((use) => useHandle(`${use} ${key}`, () => new Transfer()));
  const [fits, isLoaded] = [!(Number.isFinite(reference.size) && reference.size > MAX_BYTES), "data" in moved.state];
  const button = (text, onclick) => h("button.plain", { type: "button", "aria-label": `${text} ${name}`, onclick }, text);
  const action = (text, transfer, run) =>
    transfer.isRunning
      ? [h("span.muted", {}, bytes(transfer.state.receivedBytes)), button("Stop", () => transfer.close())]
      : button(text, () => transfer.start(run));
  return h("li", { key },
    h("div.file", {},
      h("span", { title: reference.$blob }, h("strong", {}, name), " ", h("span.muted", {}, details.join(" · "))),
      fits && reference.encoding === "json" && (isLoaded ? button("Hide", () => moved.close()) : action("Show", moved, (options) => loadValue(reference, options))),
      action("Download", download, async (options) => save(await fetchBlob(reference, options), name))),
    [download, moved].map(({ state }) => state.error && h("p.problem", { role: "alert" }, line(state.error.message, 2_000))),
    fits && SIGNATURES.has(reference.media_type) && preview(reference, name),
    isLoaded && renderValue(moved.state.data, `Contents of ${name}`));
}

/** The files at any depth of a value. `renderValue` shows a moved value that the viewer has loaded, with a label. */
export function files(value, renderValue) {
  if (!value || typeof value !== "object") return null;
  if (!searched.has(value)) searched.set(value, findReferences(value));
  const all = searched.get(value);
  if (all.length === 0) return null;
  const list = useHandle(`files ${all[0][0]}`, () => ({ shown: PAGE }));
  const onclick = () => {
    list.shown *= 2;
    invalidate();
  };
  return [
    h("ul.files", { "aria-label": "Files" }, all.slice(0, list.shown).map(([key, reference]) => file(key, reference, renderValue))),
    all.length > list.shown && h("button", { type: "button", onclick }, `Show more of the ${count(all.length)} files`),
  ];
}
