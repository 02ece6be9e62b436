export { Client } from "./client.mjs";
export { APIError, ClusterUnreachable, EventsMissed, ExecutionFailed, NonRetryableError, TransferError } from "./errors.mjs";
