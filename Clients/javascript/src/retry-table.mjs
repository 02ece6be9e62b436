// Clients/generate_retry_tables.py writes this file from docs/reference/retries.md.

export const FIRST_PAUSE_MS = 50;
export const LONGEST_PAUSE_MS = 1600;

/** @type {Record<string, { mayHaveRun: boolean, changesNode: boolean, wait: "backoff" | "retryAfter" | "never" }>} */
export const RETRY_TABLE = {
  "no connection": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "no response": { mayHaveRun: true, changesNode: true, wait: "backoff" },
  "unavailable": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "catching_up": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "clock_not_reached": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "no_majority": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "disk_full": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "request_timeout": { mayHaveRun: false, changesNode: true, wait: "backoff" },
  "outcome_unknown": { mayHaveRun: true, changesNode: true, wait: "backoff" },
  "ack_timeout": { mayHaveRun: true, changesNode: false, wait: "backoff" },
  "rate_limited": { mayHaveRun: false, changesNode: false, wait: "retryAfter" },
  "larger_than_rate_limit": { mayHaveRun: false, changesNode: false, wait: "never" },
  "blob_lost": { mayHaveRun: false, changesNode: false, wait: "never" },
  "no_reply": { mayHaveRun: true, changesNode: false, wait: "never" },
  "internal_error": { mayHaveRun: true, changesNode: false, wait: "never" },
  "unreadable_value": { mayHaveRun: true, changesNode: false, wait: "never" },
  "HTTP 502": { mayHaveRun: true, changesNode: true, wait: "backoff" },
  "HTTP 503": { mayHaveRun: true, changesNode: true, wait: "backoff" },
  "HTTP 504": { mayHaveRun: true, changesNode: true, wait: "backoff" },
  "HTTP 500": { mayHaveRun: true, changesNode: false, wait: "never" },
  "any other error": { mayHaveRun: false, changesNode: false, wait: "never" },
};
