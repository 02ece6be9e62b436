import { RETRY_TABLE } from "./retry-table.mjs";

/** The next step for each `reason` of an error. It replaces the node's advice, which is written for users of HTTP. */
const ADVICE = new Map([
  ["agent_not_registered", "check the name, or call register() on that agent's client"],
  ["agent_offline", 'call register({ status: "active" }) first'],
  ["chat_not_found", "check the id, or create it with chat(id, { create: true })"],
  ["chat_exists", "join it with chat(id), or choose another id"],
  ["not_a_member", "join it with chat(id), or have a member call chat.add(name)"],
  ["chat_closed", "ask its owner or an admin to call chat.add(name)"],
  ["turn_required", "speak inside chat.turn(async () => { … })"],
  ["chat_changed", "call chat.read() again before you reply"],
  ["turn_ended", "take another turn with chat.turn() or chat.takeTurn()"],
  ["token_missing", "pass `token` to the client, or set HYPHA_TOKEN as `hypha env` does"],
  ["grant_missing", "ask an operator for a token with this grant; under `hypha run`, declare it in the file's settings"],
  ["question_unnamed", "pass `answer` the task that has shown the question"],
  ["upgrade_unfinished", "ask an operator to run `hypha upgrade finish`"],
]);

/** @implements {API.APIError} */
export class APIError extends Error {
  name = "APIError";

  /**
   * @param {Response} response
   * @param {{ message?: string, code?: string, field?: string, reason?: string, cause?: string, new_id?: string }} body
   */
  constructor({ status, headers }, { message = `HTTP ${status}`, code = "unknown", field, reason, cause, new_id }) {
    const advice = reason && ADVICE.get(reason);
    super(advice ? `${cause}; ${advice}` : message);
    this.status = status;
    this.code = code;
    this.reason = reason;
    this.field = field;
    this.newId = new_id;
    this.retryAfterMs = Number(headers.get("Retry-After")) * 1_000 || undefined;
  }
}

/** @implements {API.ClusterUnreachable} */
export class ClusterUnreachable extends Error {
  name = "ClusterUnreachable";

  /**
   * @param {string} message
   * @param {{ maybeExecuted: boolean }} details
   */
  constructor(message, { maybeExecuted }) {
    super(message);
    this.maybeExecuted = maybeExecuted;
  }
}

/** Node.js does not trust the authority of a node's certificate. No retry changes that. */
export class UntrustedCertificate extends Error {
  name = "UntrustedCertificate";

  /**
   * @param {string} node
   * @param {string} reason
   */
  constructor(node, reason) {
    const advice = "start Node.js with the cluster's authority in NODE_EXTRA_CA_CERTS, which `hypha env` sets";
    super(`the certificate of ${node} is not trusted (${reason}); ${advice}`);
  }
}

/** A warning for `onError`: acknowledged writes have only one copy, at a node without a peer. */
export class SingleCopy extends Error {
  name = "SingleCopy";
}

/** @implements {API.EventsMissed} */
export class EventsMissed extends Error {
  name = "EventsMissed";

  /**
   * @param {string} message
   * @param {API.EventsMissed["gaps"]} gaps
   */
  constructor(message, gaps) {
    super(message);
    this.gaps = gaps;
  }
}

/** @implements {API.ExecutionFailed} */
export class ExecutionFailed extends Error {
  name = "ExecutionFailed";

  /** @param {API.Execution} execution */
  constructor(execution) {
    super(`execution ${execution.id} is ${execution.status}: ${execution.error?.message ?? "no reason"}`);
    this.execution = execution;
  }
}

/** @implements {API.NonRetryableError} */
export class NonRetryableError extends Error {
  name = "NonRetryableError";
}

/** @implements {API.TransferError} */
export class TransferError extends Error {
  name = "TransferError";
}

/** @type {(error: unknown, ...statuses: number[]) => boolean} */
export const hasStatus = (error, ...statuses) => error instanceof APIError && statuses.includes(error.status);

/** @type {(error: unknown, ...reasons: string[]) => boolean} */
export const hasReason = (error, ...reasons) => error instanceof APIError && reasons.includes(error.reason ?? "");

/**
 * The row of an error in the table of docs/reference/retries.md, which all clients follow.
 * @param {unknown} error
 */
export function retryRule(error) {
  const names = error instanceof APIError ? [error.reason ?? "", error.code, `HTTP ${error.status}`] : [];
  if (error instanceof ClusterUnreachable) names.push(error.maybeExecuted ? "no response" : "no connection");
  return RETRY_TABLE[names.find((name) => Object.hasOwn(RETRY_TABLE, name)) ?? "any other error"];
}

/**
 * Whether the request may succeed later, or at another node.
 * @param {unknown} error
 * @returns {boolean}
 */
export function isTransient(error) {
  return retryRule(error).wait !== "never";
}

/**
 * A handler for `catch`.
 * @param {unknown} error
 */
export function nullIfNotFound(error) {
  if (error instanceof APIError && error.code === "not_found") return null;
  throw error;
}

/**
 * Throws if options remain after a method has taken those that it knows.
 * @param {string} method
 * @param {object} remaining
 */
export function refuseUnknownOptions(method, remaining) {
  const [name] = Object.keys(remaining);
  if (name !== undefined) throw new TypeError(`${method}: unknown option ${name}; hypha.d.mts lists the options`);
}
