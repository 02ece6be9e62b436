import { storeForTask } from "./blobs.mjs";
import { APIError, NonRetryableError, hasStatus, isTransient } from "./errors.mjs";
import { withTaskTrace } from "./trace.mjs";
import { segment } from "./transport.mjs";
import { toPlain } from "./values.mjs";
import { polls, sleep } from "./waiting.mjs";

const HEARTBEAT_MS = 3_000;

/** @type {(task: API.TaskInfo) => boolean} */
export const hasEnded = (task) => !["open", "claimed", "waiting"].includes(task.status);

/**
 * A handler can throw any value, even one without `toString`.
 * @param {any} error
 */
const describeError = (error) => (error?.toString ? String(error) : "") || "unknown error";

/**
 * Cuts a text to a length in UTF-8, between two characters.
 * @type {(text: string, bytes: number) => string}
 */
const truncate = (text, bytes) => new TextDecoder().decode(new TextEncoder().encode(text).subarray(0, bytes), { stream: true });

/**
 * Divides a text between characters, into pieces of at most 60,000 bytes.
 * @type {(text: string) => string[]}
 */
const splitOutput = (text) => text.match(/.{1,15000}/gsu) ?? [];

/** One attempt at a task: it sends heartbeats, calls the handler and reports the outcome. */
export class Attempt {
  #transport;
  #blobs;
  #claim;
  #path;
  /** Aborted when the claim has ended under the handler. */
  #cancellation = new AbortController();
  /** Aborted when the outcome has been reported. */
  #done = new AbortController();
  /** @type {Promise<unknown>} The last log line or output in the queue. */
  #outbox = Promise.resolve();
  /** @type {Promise<unknown>} The last checkpoint in the queue. */
  #checkpoints = Promise.resolve();
  #taskHasEnded = false;
  #wasRenewed = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #stopTimer;

  /**
   * @param {import("./transport.mjs").Transport} transport
   * @param {import("./blobs.mjs").Blobs} blobs
   * @param {Record<string, any>} claim An item in the response to `POST /api/tasks/claim`.
   */
  constructor(transport, blobs, claim) {
    this.#transport = transport;
    this.#blobs = blobs;
    this.#claim = claim;
    this.#path = `/api/tasks/${segment(claim.id)}`;
  }

  /**
   * Never rejects.
   * @param {(input: any, task: API.Task) => unknown} handler
   */
  async run(handler) {
    const { signal } = this.#cancellation;
    let isAccepted = false;
    this.#stopAfter(this.#claim.stop_after_ms, performance.now());
    // Until the first heartbeat the claim has its full lease, so a crash of the handler would block the task for minutes.
    await this.#heartbeat();
    try {
      signal.throwIfAborted();
      const { input, task } = await this.#load();
      const result = await withTaskTrace(task.traceparent, () => handler(input, task));
      // The result of a cancelled handler may be partial. It is reported only if it can no longer complete the task, because
      // the cluster may have to undo the step.
      if (!this.#taskHasEnded) signal.throwIfAborted();
      await this.#outbox;
      isAccepted = await this.#complete(result);
    } catch (error) {
      await this.#fail(error);
    } finally {
      this.#done.abort();
      clearTimeout(this.#stopTimer);
    }
    if (this.#claim.confirms_stop && !isAccepted) await this.#confirmStop().catch(this.#warn);
  }

  /** Returns the handler's arguments. */
  async #load() {
    const [claim, { signal }] = [this.#claim, this.#cancellation];
    const stored = { input: claim.input, metadata: claim.metadata ?? {}, lastCheckpoint: claim.checkpoint };
    const [values, parts] = await this.#blobs.resolveWithParts(stored, claim.parts ?? [], { signal });
    const { input, metadata, lastCheckpoint } = values;
    /** @type {API.Task & { lastCheckpoint: unknown }} */
    const task = {
      id: claim.id,
      attempt: claim.attempt,
      description: claim.description,
      capability: claim.capability,
      executionId: claim.execution_id ?? null,
      conversationId: claim.conversation_id ?? null,
      concurrencyKey: claim.concurrency_key ?? null,
      traceparent: claim.traceparent ?? null,
      metadata,
      parts,
      lastCheckpoint,
      signal,
      log: (message, level = "info") => this.#log(String(message), level),
      output: (piece) => this.#output(piece),
      ask: (question, options) => this.#ask(question, options?.timeoutMs),
      checkpoint: async (value = null) => {
        task.lastCheckpoint = toPlain(value);
        await this.#checkpoint(value);
      },
    };
    return { input, task };
  }

  /** @param {unknown} error */
  #warn = (error) => {
    if (!hasStatus(error, 409)) this.#transport.settings.onError(error);
  };

  /**
   * Retries a conflict, because the node may not have replicated the claim yet.
   * @param {string} verb
   * @param {object} fields
   * @param {import("./transport.mjs").SendOptions} [options]
   */
  async #report(verb, fields, options) {
    for (let pauseMs = 50; ; pauseMs *= 2) {
      try {
        return await this.#transport.post(`${this.#path}/${verb}`, { token: this.#claim.token, ...fields }, options);
      } catch (error) {
        if (!hasStatus(error, 404, 409) || pauseMs > 800 || this.#cancellation.signal.aborted) throw error;
        await sleep(pauseMs);
      }
    }
  }

  /**
   * Reports the result, and returns whether it has completed the task. That of a step waits for space, because the step's
   * effects must not be repeated.
   * @param {unknown} result
   */
  async #complete(result) {
    for (let stored, hasWarned = false; ; await sleep(1_000)) {
      try {
        stored ??= { result: await storeForTask(this.#claim, (ack) => this.#blobs.store(result ?? null, { ack })) };
        await this.#report("complete", stored);
        return !this.#taskHasEnded;
      } catch (/** @type {any} */ error) {
        const mayFindSpace = hasStatus(error, 507) && error.reason !== "owner_share_exceeded";
        if (mayFindSpace && this.#claim.execution_id && !this.#cancellation.signal.aborted) {
          if (!hasWarned) {
            this.#warn(error);
            this.#log(`the result waits for space: ${error.message}`, "warn");
          }
          hasWarned = true;
          continue;
        }
        const isResultValid = stored && error instanceof APIError && !hasStatus(error, 400, 413, 422, 507);
        if (!isTransient(error) && !isResultValid) throw new NonRetryableError(`the result cannot be stored: ${error.message}`);
        this.#warn(error);
        return false;
      }
    }
  }

  /** @param {any} error */
  async #fail(error) {
    const [reason, { signal }] = [truncate(describeError(error), 1_000), this.#cancellation];
    if (!signal.aborted) this.#log(String(error?.stack || reason), "error");
    await this.#outbox;
    const outcome = signal.aborted ? { reason, lost: true } : { reason, retry: !(error instanceof NonRetryableError) };
    await this.#report("fail", outcome).catch(this.#warn);
    if (!signal.aborted) this.#transport.settings.onError(error);
  }

  /** A task that has ended under its handler keeps its concurrency key until the worker confirms that the handler has stopped. */
  async #confirmStop() {
    const options = { retryTimeoutMs: 0 };
    if (!hasEnded(await this.#transport.get(this.#path, {}, options))) return;
    const outcome = { token: this.#claim.token, reason: "the handler has stopped", lost: true };
    await this.#transport.post(`${this.#path}/fail`, outcome, options);
  }

  /**
   * Sends log lines and output in order. Neither has an id, so a node could not recognize a repetition.
   * @param {"log" | "output"} verb
   * @param {object | Promise<object>} fields
   */
  #enqueue(verb, fields) {
    const ready = Promise.resolve(fields).catch(this.#warn);
    const send = async () => {
      const body = await ready;
      if (body) await this.#report(verb, body, { idempotent: false, ack: "local" });
    };
    this.#outbox = this.#outbox.then(send).catch(this.#warn);
  }

  /** @type {(message: string, level: string) => void} */
  #log(message, level) {
    if (message) this.#enqueue("log", { level, message: truncate(message, 60_000) });
  }

  /** @param {unknown} piece */
  #output(piece) {
    if (typeof piece === "string") for (const text of splitOutput(piece)) this.#enqueue("output", { text });
    else this.#enqueue("output", this.#blobs.store(piece ?? null).then((data) => ({ data })));
  }

  /**
   * Saves checkpoints in the order of the calls, however long their uploads take.
   * @param {unknown} value
   */
  #checkpoint(value) {
    const { signal } = this.#cancellation;
    const stored = storeForTask(this.#claim, (ack) => this.#blobs.store(value, { signal, ack }));
    const save = async () => this.#report("checkpoint", { value: await stored }, { signal });
    this.#checkpoints = Promise.allSettled([stored, this.#checkpoints]).then(save);
    return this.#checkpoints;
  }

  /**
   * Cancels strict or keyed work before its claim can pass to another worker, unless a heartbeat succeeds first.
   * @type {(ms: number | undefined, requestedAt: number) => void}
   */
  #stopAfter(ms, requestedAt) {
    clearTimeout(this.#stopTimer);
    if (ms === undefined || this.#done.signal.aborted) return;
    const stop = () => this.#cancellation.abort(new DOMException("no node has renewed the claim in time", "AbortError"));
    this.#stopTimer = setTimeout(stop, requestedAt + ms - performance.now());
  }

  /** Renews the lease and schedules the next heartbeat, or cancels the attempt if its claim has ended. */
  async #heartbeat() {
    const [claim, { signal }] = [this.#claim, this.#done];
    /** @type {import("./transport.mjs").SendOptions} */
    const options = { ack: "local", timeoutMs: HEARTBEAT_MS, retryTimeoutMs: 0, signal };
    let pauseMs = 500;
    try {
      const sentAt = performance.now();
      const receipt = await this.#transport.post(`${this.#path}/heartbeat`, { token: claim.token }, options);
      this.#wasRenewed = true;
      this.#stopAfter(receipt.stop_after_ms, sentAt);
      // A quarter of the lease, clamped because this machine's clock may differ from the node's.
      const quarterMs = (receipt.stop_after_ms ?? Date.parse(receipt.lease_expires_at) - Date.now()) / 4 || HEARTBEAT_MS;
      pauseMs = Math.min(Math.max(quarterMs, 200), HEARTBEAT_MS);
    } catch (/** @type {any} */ error) {
      const now = hasStatus(error, 409) && (await this.#transport.get(this.#path, {}, options).catch(() => null));
      // Before the first renewal, a 404 may come from a node that has not replicated the task yet.
      const isDeleted = now ? now.incarnation !== claim.incarnation : hasStatus(error, 404) && this.#wasRenewed;
      if (isDeleted || (now && (now.status !== "claimed" || now.attempt !== claim.attempt))) {
        this.#taskHasEnded = !isDeleted && hasEnded(now);
        this.#cancellation.abort(new DOMException(error.message, "AbortError"));
        // Further heartbeats keep the concurrency key until the handler has stopped.
        if (!claim.confirms_stop) return;
      }
    }
    sleep(pauseMs, signal).then(() => {
      if (!signal.aborted) this.#heartbeat();
    });
  }

  /** @type {(question: unknown, timeoutMs?: number) => Promise<any>} */
  async #ask(question, timeoutMs) {
    const { signal } = this.#cancellation;
    /** @type {{ more: boolean, cursor?: string, events: API.BusEvent<any>[] }} */
    let page = { more: true, events: [] };
    /** @param {number} wait_ms */
    const read = (wait_ms) => this.#transport.get(`${this.#path}/events`, { cursor: page.cursor, wait_ms }, { signal });
    await this.#outbox;
    while (page.more) page = await read(0);
    await this.#report("ask", { question: await this.#blobs.store(question, { signal }) }, { signal });
    for (const waitMs of polls(timeoutMs)) {
      page = await read(waitMs);
      const input = page.events.find((event) => event.topic.endsWith(".input"));
      if (input) return this.#blobs.resolve(input.data?.text ?? input.data?.data ?? input.data, { signal });
    }
    throw new DOMException(`the question was not answered within ${timeoutMs} ms`, "TimeoutError");
  }
}
