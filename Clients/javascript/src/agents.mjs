import { nullIfNotFound, refuseUnknownOptions } from "./errors.mjs";
import { eventsIn, openStream } from "./event-stream.mjs";
import { Presence } from "./presence.mjs";
import { segment } from "./transport.mjs";
import { collect } from "./values.mjs";

const AGENT_TOPICS = ["AgentLifecycle", "AgentStatusUpdates"];
const AGENT_EVENT_TYPES = ["AgentIntroduced", "AgentRetired", "AgentStatusUpdated"];

/** The registry of agents, and the client's own place in it (docs/reference/agents.md). */
export class Agents {
  #transport;
  /**
   * The capabilities that this client has last registered.
   * @type {API.Registration["capabilities"]}
   */
  capabilities = [];

  /** @param {import("./transport.mjs").Transport} transport */
  constructor(transport) {
    this.#transport = transport;
    this.presence = new Presence(transport);
  }

  /**
   * Registers the client's agent, without holding a connection.
   * @param {API.Registration} registration
   * @param {AbortSignal} [signal]
   * @returns {Promise<API.Manifest>}
   */
  async writeManifest(registration = {}, signal) {
    const { capabilities, description, status, price, metadata, ...renamed } = registration;
    const { agentType, resources, activities, profile, clusterConcurrency, replace, ...unknown } = renamed;
    refuseUnknownOptions("register", unknown);
    const fields = {
      capabilities,
      description,
      status,
      price,
      metadata,
      agent_type: agentType,
      available_resources: resources,
      current_activities: activities,
      public_profile: profile,
      cluster_concurrency: clusterConcurrency,
    };
    const options = { params: replace ? {} : { merge: true }, signal };
    const path = `/api/agents/${segment(await this.#transport.agent({ signal }))}`;
    const manifest = await this.#transport.json("PUT", path, fields, options);
    if (replace || capabilities !== undefined) this.capabilities = capabilities ?? [];
    return manifest;
  }

  /** Registers the client's agent if it is unknown. A registration would also end the status `offline`. */
  async ensureRegistered() {
    if (!(await this.show(await this.#transport.agent()).catch(nullIfNotFound))) await this.writeManifest();
  }

  /** @type {API.Client["register"]} */
  async register(registration) {
    const manifest = await this.writeManifest(registration);
    await this.presence.hold();
    return manifest;
  }

  /** @type {API.Client["showAgent"]} */
  async show(name) {
    return this.#transport.get(`/api/agents/${segment(name)}`);
  }

  /** @type {API.Client["findAgents"]} */
  async find(options = {}) {
    const { capability, resource, present = true, ...unknown } = options;
    refuseUnknownOptions("findAgents", unknown);
    return collect(this.#transport.paginate("/api/agents", { capability, resource, alive: present }));
  }

  /** @type {API.Client["watchAgents"]} */
  async watch(options = {}) {
    const { cursor, signal, ...unknown } = options;
    refuseUnknownOptions("watchAgents", unknown);
    // A stream has one filter, and anybody can publish these types on other topics.
    const params = { topic: "*", types: AGENT_EVENT_TYPES.join(), cursor };
    return openStream(this.#transport, params, signal, (frame) => {
      return eventsIn(frame).filter(({ topic }) => AGENT_TOPICS.includes(topic));
    });
  }

  /** @type {API.Client["retire"]} */
  async retire(name) {
    name ??= await this.#transport.agent();
    await this.#transport.json("DELETE", `/api/agents/${segment(name)}`).catch(nullIfNotFound);
    if (name === this.#transport.knownAgent) this.presence.release();
  }
}
