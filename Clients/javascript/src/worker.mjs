import { Attempt } from "./attempt.mjs";
import { APIError, isTransient } from "./errors.mjs";
import { segment } from "./transport.mjs";
import { sleep } from "./waiting.mjs";

/**
 * Claims tasks and runs an attempt at each, until the signal is aborted or the client is closed.
 * @param {import("./transport.mjs").Transport} transport
 * @param {import("./blobs.mjs").Blobs} blobs
 * @param {import("./agents.mjs").Agents} agents
 * @param {(input: any, task: API.Task) => unknown} handler
 * @param {API.WorkOptions} options
 */
export async function runWorker(transport, blobs, agents, handler, options = {}) {
  const { capabilities = agents.capabilities, description, concurrency = 1, clusterConcurrency } = options;
  const { signal, end } = transport.activities.begin(options.signal);
  /** @type {Set<Promise<void>>} */
  const running = new Set();
  /**
   * A task whose id cannot be part of a URL must not stop the worker. One that arrives after the stop is given back.
   * @param {ConstructorParameters<typeof Attempt>[2]} claim
   */
  const attempt = async (claim) => {
    if (!signal.aborted) return new Attempt(transport, blobs, claim).run(handler);
    const outcome = { token: claim.token, reason: "the worker has stopped", lost: true, returned: true };
    await transport.post(`/api/tasks/${segment(claim.id)}/fail`, outcome);
  };
  try {
    for (let isRegistered = false; !signal.aborted; ) {
      try {
        if (!isRegistered) await agents.writeManifest({ capabilities, description, clusterConcurrency }, signal);
        isRegistered = true;
        // The registration has moved the client to a node that has a peer, if there is one.
        transport.peers.residents.add(running);
        // This poll is short and is never aborted, because a task in a lost response stays claimed until its lease ends.
        const request = { max: concurrency - running.size, wait_ms: 2_000 };
        const claims = await transport.post("/api/tasks/claim", request, { idempotent: false, ack: "local", retryTimeoutMs: 0 });
        for (const claim of claims) {
          /** @type {Promise<void>} */
          const run = attempt(claim).catch(transport.settings.onError).finally(() => running.delete(run));
          running.add(run);
        }
      } catch (error) {
        if (!signal.aborted && !isTransient(error)) throw error;
        // A cluster without data directories forgets its agents at a restart.
        isRegistered = false;
        await sleep((error instanceof APIError && error.retryAfterMs) || 200, signal);
      }
      if (running.size >= concurrency) await Promise.race(running);
    }
  } finally {
    end();
    await Promise.all(running);
    transport.peers.residents.delete(running);
  }
}
