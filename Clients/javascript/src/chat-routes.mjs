import { APIError } from "./errors.mjs";
import { segment } from "./transport.mjs";
import { collect } from "./values.mjs";

/** The routes below one chat. They follow the chat if a healed partition gives it a new id. */
export class ChatRoutes {
  /**
   * @param {import("./transport.mjs").Transport} transport
   * @param {string} id
   */
  constructor(transport, id) {
    this.transport = transport;
    this.id = id;
  }

  /**
   * @param {string} method
   * @param {string} suffix The path after the chat's id.
   * @param {unknown} [body]
   * @param {import("./transport.mjs").SendOptions} [options]
   * @returns {Promise<any>}
   */
  send(method, suffix, body, options) {
    return this.#atCurrentId((path) => this.transport.json(method, path + suffix, body, options));
  }

  /** @param {string} suffix The path of a list, after the chat's id. */
  list(suffix) {
    return this.#atCurrentId((path) => collect(this.transport.paginate(path + suffix)));
  }

  /**
   * @template T
   * @param {(path: string) => Promise<T>} request
   */
  async #atCurrentId(request) {
    for (;;) {
      const { id } = this;
      try {
        return await request(`/api/chats/${segment(id)}`);
      } catch (error) {
        if (!(error instanceof APIError) || !error.newId || error.newId === id) throw error;
        this.id = error.newId;
      }
    }
  }
}
