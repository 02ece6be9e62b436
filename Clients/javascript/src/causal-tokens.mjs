/** A node accepts a header of twice this length. */
const MAX_CLOCK_LENGTH = 4_096;

/** The `Hypha-Clock` tokens that a client has received. Sending them makes any node read the client's writes. */
export class CausalTokens {
  /**
   * The node that issued each token, oldest first.
   * @type {Map<string, string>}
   */
  #issuers = new Map();

  get all() {
    return [...this.#issuers.keys()];
  }

  /** @param {string} node */
  forget(node) {
    for (const [token, issuer] of this.#issuers) if (issuer === node) this.#issuers.delete(token);
  }

  /**
   * Keeps the token of a response. That of a read covers all sent ones, and that of a write covers those of its node.
   * @param {Headers} headers
   * @param {{ node: string, sent: string[], isRead: boolean }} request
   */
  keep(headers, { node, sent, isRead }) {
    const token = headers.get("Hypha-Clock");
    if (token === null) return;
    if (!headers.has("Hypha-Clock-Behind")) {
      for (const old of sent) if (isRead || this.#issuers.get(old) === node) this.#issuers.delete(old);
    }
    this.#issuers.set(token, node);
    while (this.#issuers.size > 1 && this.all.join().length > MAX_CLOCK_LENGTH) this.#issuers.delete(this.all[0]);
  }
}
