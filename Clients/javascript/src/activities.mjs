import { onAbort } from "./waiting.mjs";

/** The open-ended activities of a client, such as streams and workers, which `Client.close` ends. */
export class Activities {
  /** @type {Set<AbortController>} */
  #running = new Set();

  /**
   * Returns the signal of a new activity, which is aborted by `abortAll` or with the caller's `signal`. Call `end` afterwards.
   * @param {AbortSignal} [signal]
   */
  begin(signal) {
    const controller = new AbortController();
    const unlisten = onAbort(signal, () => controller.abort(signal?.reason));
    this.#running.add(controller);
    const end = () => {
      unlisten();
      this.#running.delete(controller);
    };
    return { signal: controller.signal, end };
  }

  abortAll() {
    for (const controller of this.#running) controller.abort(new DOMException("the client was closed", "AbortError"));
    this.#running.clear();
  }
}
