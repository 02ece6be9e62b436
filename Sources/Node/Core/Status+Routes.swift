import Kit
import Engine

extension StatusRequest {
    static let routes: [Endpoint<StatusRequest>] = [
        healthRoute("/health"), healthRoute("/api/health"), clusterRoute, removalRoute, keysRoute, rotationRoute,
        dropRoute, metricsRoute, presenceRoute,
        agentPresenceRoute,
    ]

    private static func tag(_ label: String) -> Tag {
        Tag(name: "Cluster and node", label: label, asksWho: false, isStatus: true)
    }

    private static func healthRoute(_ path: String) -> Endpoint<StatusRequest> {
        Endpoint(
            method: .get, path: path, tag: tag("health"), summary: "How the node is",
            answers: [
                .ok("It serves.", .named("Health")),
                Operation.Answer(
                    status: 503, about: "It should get no traffic: `status` says why.", schema: .named("Health")),
            ], make: { _, _, _ in .health(ShellMetrics()) })
    }

    private static let clusterRoute = Endpoint<StatusRequest>(
        method: .get, path: "/api/cluster", tag: tag("cluster"), summary: "Who is here, and how far each has read",
        answers: [
            .ok(
                "The cluster as this node sees it.",
                .object([
                    .required("name", .text()), .required("replica", .text()),
                    .required("members", .array(.named("Member"))),
                    .required("reachable", .count, "Members that are alive."), .required("cluster", .text()),
                ]))
        ], make: { _, _, _ in .cluster })

    private static let removalRoute = Endpoint<StatusRequest>(
        method: .delete, path: "/api/cluster/members/{name}", tag: tag("cluster"), summary: "Remove a dead member",
        about: """
            `ack=majority` and strict requests no longer count it, and another node takes over its shares of credits and \
            budgets. If it has spent them meanwhile, accounts can be overdrawn. If it comes back, its writes are merged, \
            and it takes no new ones.
            """,
        parameters: [.path("name", .wanted, "Its name, or its replica.")],
        answers: [
            .noContent("It is off the roster."), forOperator, .refusal(404, "There is no such member."),
            .refusal(409, "It is alive, or several dead members have this name."),
        ], make: { path, _, _ in .remove(member: path["name"] ?? "") })

    private static let forOperator = Operation.Answer.refusal(
        401, "It needs the operator's token as `Authorization: Bearer`; `hypha key show --token` prints it.")
    private static let noKeys = Operation.Answer.refusal(409, "The cluster has no key, or this one is needed.")

    private static let keysRoute = Endpoint<StatusRequest>(
        method: .get, path: "/api/cluster/keys", tag: tag("keys"), summary: "The cluster's keys, and who has them",
        answers: [.ok("The keys in use, the newest first.", .named("Keys")), forOperator, noKeys],
        make: { _, _, _ in .keys })

    private static let rotationRoute = Endpoint<StatusRequest>(
        method: .post, path: "/api/cluster/keys", tag: tag("keys"), summary: "Make a new key",
        about: """
            The node tells it all members. They use it as soon as all linked peers have it, and accept the old one until it is \
            dropped.
            """,
        parameters: [
            .query(
                "evict", .wanted,
                "A member to throw out, by its name or replica: it gets no new key, and all others end at once.")
        ],
        answers: [
            .created(
                "The new key. Machines that were away when the old one ended need it.",
                .object([.required("id", .text()), .required("key", .text())])), forOperator,
            .refusal(404, "There is no such member."), noKeys,
        ], make: { _, query, _ in .rotateKey(random: [], evict: query["evict"]) })

    private static let dropRoute = Endpoint<StatusRequest>(
        method: .delete, path: "/api/cluster/keys/{id}", tag: tag("keys"), summary: "End the use of a key",
        about: "A member that was away and has no other one needs a new key by hand.",
        parameters: [.path("id", .wanted, "The key's id.")],
        answers: [
            .noContent("Nobody accepts it any more."), forOperator, .refusal(404, "There is no such key."), noKeys,
        ],
        make: { path, _, _ in .dropKey(path["id"] ?? "") })

    private static let metricsRoute = Endpoint<StatusRequest>(
        method: .get, path: "/metrics", tag: tag("metrics"), summary: "Counters and histograms for Prometheus",
        answers: [
            Operation.Answer(
                status: 200, about: "The Prometheus text format 0.0.4.", schema: .text(), type: "text/plain")
        ], make: { _, _, _ in .metrics(ShellMetrics()) })

    private static let presenceRoute = Endpoint<StatusRequest>(
        method: .get, path: "/api/presence", tag: tag("presence"), summary: "Which agents are connected, and where",
        about: "At most 10,000 agents.",
        answers: [
            .ok(
                "The agents.",
                .object([
                    .required("agents", .array(.named("Presence"))), .required("truncated", .boolean()),
                    .required("reachable", .count, "Members that are alive."),
                ]))
        ], headers: ["Hypha-Reachable"], make: { _, _, _ in .presence })

    private static let agentPresenceRoute = Endpoint<StatusRequest>(
        method: .get, path: "/api/presence/{agent}", tag: tag("presence"), summary: "Where an agent is connected",
        parameters: [.path("agent", .name, "The agent.")],
        answers: [.ok("Its sessions.", .named("Presence")), .refusal(404, "It is not connected anywhere.")],
        make: { path, _, _ in .presenceOf(agent: path["agent"] ?? "") })

    static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "Health",
            schema: .object([
                .required("status", .text(), "`ok`, `read-only`, `catching up`, `far behind`, `removed`, `leaving`, …"),
                .maybe("reason", .text(), "What is wrong and what to do; missing while the status is `ok`."),
                .required("version", .text()), .required("name", .text()), .required("replica", .text()),
                .required("timestamp", .time), .required("cluster", .text()), .required("uptime_s", .count),
                .required("joined", .boolean(), "Whether it is in touch with the cluster that it is to join."),
                .required(
                    "insecure", .boolean(), "Whether it listens beyond its machine and asks nobody who they are."),
                .required("sealed", .boolean(), "Whether only nodes with a key of the cluster may take part."),
                .required("safe_mode", .boolean(), "Whether it was started with `--safe-mode`, and decides nothing."),
                .required(
                    "quarantined", .array(.text()), "Documents that are set aside because nodes died deciding them."),
                .required("peers_alive", .count),
                .required("peers_seen", .count), .required("peers_linked", .count), .required("repairing", .boolean()),
                .required("durable", .boolean()), .maybe("unsynced_bytes", .count), .required("events", .count),
                .required("log_bytes", .count), .required("waiting_bytes", .count), .required("signals", .count),
                .required("sessions", .count), .required("sessions_elsewhere", .count), .required("groups", .count),
                .required("connections", .count), .required("loop_lag_ms", .number(0...1e12)),
                .required("local_health", .count), .required("clock_behind_peers_ms", .integer()),
                .required("clock_corrections", .count),
                .required(
                    "clock_skews",
                    .array(
                        .object([
                            .required("name", .text()), .required("replica", .text()),
                            .required("ahead_ms", .integer()),
                            .required("message", .text()),
                        ])), "Linked peers whose clocks differ by more than `--max-skew`, and what to do."),
            ])),
        NamedSchema(
            name: "Member",
            schema: .object([
                .required("name", .text()), .required("replica", .text()),
                .required("state", .text(choices: ["alive", "suspect", "dead", "left"])),
                .required(
                    "roster", .text(choices: ["voter", "pending", "nonvoter", "none"]),
                    "Whether majorities count it. A new node is `pending` until it has met a majority. A node without a disk is "
                        + "a `nonvoter` if another has one. A node that was removed or replaced has `none`."),
                .maybe("impaired", .boolean(), "It cannot write or is far behind, so it coordinates nothing."),
                .maybe("url", .text(), "Where clients reach it; missing if only its own machine does."),
                .required("gossip", .text()), .required("incarnation", .text()),
                .maybe(
                    "found", .text(choices: ["join", "discovery", "itself", "gossip", "memory"]),
                    "How the asked node came to know it: by `--join`, by multicast, because it introduced itself, from another "
                        + "member, or from an earlier start."),
                .required("read", .map(.count), "How far it has read in each log, as it last said."),
            ])),
        NamedSchema(
            name: "Keys",
            schema: .object([
                .required(
                    "keys",
                    .array(
                        .object([
                            .required("id", .text()),
                            .orNull("created_at", .time, "Null for a key that was given to every node by hand."),
                            .required("in_use", .boolean(), "The asked node seals with it."),
                            .required("members", .array(.text()), "Linked members that have it."),
                            .required("missing", .array(.text()), "Members that have not said so."),
                        ])))
            ])),
        NamedSchema(
            name: "Presence",
            schema: .object([
                .required("agent", .text()), .required("sessions", .array(.named("Session"))),
            ])),
        NamedSchema(
            name: "Session",
            schema: .object([
                .required("node", .text()), .required("replica", .text()), .required("session", .count),
                .required("form", .text(choices: ["websocket", "stream"])), .required("since", .time),
                .required("node_gone", .boolean(), "Its node was found dead or has left; it is shown for a while."),
                .required("groups", .array(.text())),
            ])),
    ]
}
