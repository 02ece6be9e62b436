import { refuseUnknownOptions } from "./errors.mjs";
import { openStream } from "./event-stream.mjs";
import { newId } from "./platform.mjs";
import { currentTraceId } from "./trace.mjs";
import { segment } from "./transport.mjs";
import { collect } from "./values.mjs";

/** The `value` of a reported outcome. It is small, so that one outcome does not take a signal's strength to 0 or 1. */
const OUTCOME_VALUE = 0.1;

/**
 * @param {API.Patterns<string>} patterns
 * @returns {string[]}
 */
function patternNames(patterns) {
  if (typeof patterns !== "object" || patterns === null) {
    throw new TypeError(`patterns: expected several names, such as ["fast", "exact"], found ${JSON.stringify(patterns)}`);
  }
  if (patterns instanceof Map) return [...patterns.keys()];
  return Symbol.iterator in patterns ? [.../** @type {Iterable<string>} */ (patterns)] : Object.keys(patterns);
}

/**
 * A node would ignore any other pattern, and change the scope's strongest signals instead.
 * @param {unknown} pattern
 */
function checkPattern(pattern) {
  if (typeof pattern === "string" && pattern) return;
  throw new TypeError(`pattern: expected the name of an approach, found ${JSON.stringify(pattern)}`);
}

/** Signals and rankings (docs/reference/signals.md and rankings.md). */
export class Signals {
  #transport;
  #blobs;

  /**
   * @param {import("./transport.mjs").Transport} transport
   * @param {import("./blobs.mjs").Blobs} blobs
   */
  constructor(transport, blobs) {
    this.#transport = transport;
    this.#blobs = blobs;
  }

  /**
   * Publishes a SEMP event. All retries have one id, so that an outcome counts once.
   * @param {API.SignalEvent["type"]} type
   * @param {string} scope
   * @param {{ pattern?: string | null, value?: number }} fields
   * @param {API.SignalOptions} options
   * @returns {Promise<API.SignalEvent>}
   */
  async publish(type, scope, { pattern, value }, { trace, parents, payload: extra, ...unknown } = {}) {
    refuseUnknownOptions(type, unknown);
    if (type === "proposal" || pattern != null) checkPattern(pattern);
    const named = { ...(pattern != null && { pattern }), ...(value !== undefined && { value }) };
    // A node uses an `action` in place of a missing pattern.
    const reserved = [...Object.keys(named), ...(pattern == null ? ["pattern", "action"] : [])];
    const clash = reserved.find((name) => extra && name in extra);
    if (clash) throw new TypeError(`payload: the field ${clash} is reserved; rename it, or use the method's arguments`);
    const whole = { ...extra, ...named };
    // The node reads `pattern` and `value`, even if the payload moves into a blob.
    const payload = { .../** @type {object} */ (await this.#blobs.store(whole)), ...named };
    const id = newId();
    const parent_ids = parents?.map((parent) => (typeof parent === "string" ? parent : parent.id));
    const trace_id = trace ?? currentTraceId() ?? id;
    const event = { id, type, scope, agent_id: await this.#transport.source(), trace_id, parent_ids, payload };
    return { ...(await this.#transport.post("/api/events", event)), payload: whole };
  }

  /** @type {API.Client["report"]} */
  async report(scope, pattern, outcome, options) {
    checkPattern(pattern);
    if (typeof outcome !== "boolean" && !(typeof outcome === "number" && outcome >= 0 && outcome <= 1)) {
      throw new TypeError(`outcome: expected true, false or a score from 0 to 1, found ${outcome}`);
    }
    const type = Math.random() < Number(outcome) ? "reward" : "penalty";
    return this.publish(type, scope, { pattern, value: OUTCOME_VALUE }, options);
  }

  /** @type {API.Client["choose"]} */
  async choose(scope, patterns) {
    const request = { patterns: patternNames(patterns) };
    return (await this.#transport.post(`/api/rankings/${segment(scope)}/choose`, request)).pattern;
  }

  /** @type {API.Client["rank"]} */
  async rank(scope) {
    return collect(this.#transport.paginate(`/api/rankings/${segment(scope)}`));
  }

  /** @type {API.Client["signals"]} */
  async list(scope = undefined, options = {}) {
    const { pattern, minStrength, ...unknown } = options;
    refuseUnknownOptions("signals", unknown);
    return collect(this.#transport.paginate("/api/signals", { scope, pattern, min_strength: minStrength }));
  }

  /** @type {API.Client["watchSignals"]} */
  async watch(scope, options = {}) {
    const { signal, ...unknown } = options;
    refuseUnknownOptions("watchSignals", unknown);
    // The stream also carries events, so this selects their rarest type.
    const params = { scope, signals: true, types: "test", resumes: false };
    return openStream(this.#transport, params, signal, ({ name, data }) => (name === "signal" ? [data.data] : []));
  }
}
