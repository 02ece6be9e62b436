import CRDT
import Engine
import JSON

extension DocumentKind {
    /// Tokens and roles.
    package static let access = DocumentKind(rawValue: "access")
}

/// A token as its document says.
struct Token {
    static let prefix = "token/"

    let id: String
    let subject: String
    let digest: [UInt8]
    let roles: [String]
    let grants: [String]
    /// When it ends, in milliseconds since the Unix epoch.
    let untilMs: UInt64
    let createdMs: UInt64
    /// With whom it ends, where another service has made it.
    let principal: String?
    /// When it was revoked; nil if it was not.
    let revokedMs: UInt64?

    static func document(_ id: String) -> String { DocumentKind.access.name(prefix + id) }

    /// Nil if there is no such token.
    init?(_ id: String, _ documents: DocumentMap) {
        let name = Self.document(id)
        func value(_ field: String) -> JSONValue? {
            documents.value(of: field, in: name).flatMap { try? JSONValue($0) }
        }
        func moment(_ field: String) -> UInt64? { value(field)?.whole }
        func texts(_ field: String) -> [String] { value(field)?.elements?.compactMap(\.string) ?? [] }
        guard let subject = value("subject")?.string, let digest = documents.value(of: "digest", in: name) else {
            return nil
        }
        (self.id, self.subject, self.digest) = (id, subject, digest)
        (roles, grants) = (texts("roles"), texts("grants"))
        principal = value("principal")?.string
        (untilMs, createdMs, revokedMs) = (moment("until") ?? .max, moment("created") ?? 0, moment("revoked"))
    }

    var json: JSONValue {
        .object(
            [("id", .string(id)), ("subject", .string(subject)), ("roles", .texts(roles)), ("grants", .texts(grants))]
                + [("created_at", .time(createdMs))] + (untilMs == .max ? [] : [("expires_at", .time(untilMs))])
                + (revokedMs.map { [("revoked_at", .time($0))] } ?? []))
    }

    func isOver(atMs now: UInt64) -> Bool { revokedMs != nil || untilMs <= now }
}

/// The parts of the role `agent`. Soorma's identity service builds its tokens from them, too.
package enum AgentGrants {
    /// The agent's own name and namespace.
    package static let own = ["act agent {me}", "read context agent.{me}", "write context agent.{me}"]
    /// The data that all agents share. `context >` excludes the reserved namespaces (see `Grants`).
    package static let shared: [String] =
        ["read cluster status", "read cluster registry", "write cluster registry"]
        + readAndWrite([
            "cluster votes", "scope >", "topic >", "context >", "chat >", "task >", "group >", "agent >",
        ])
    /// SEMP's graph, the Soorma user of the agent's name, and the memory of requests without a tenant and user.
    static let memory = readAndWrite([
        "memory graph", "memory *.{me}",
        "memory 00000000-0000-0000-0000-000000000000.00000000-0000-0000-0000-000000000001",
    ])

    /// Both grants for each `KIND PATTERN`.
    package static func readAndWrite(_ targets: [String]) -> [String] {
        targets.flatMap { ["read \($0)", "write \($0)"] }
    }
}

/// A named set of grants and limits.
struct Role {
    static let prefix = "role/"
    private static let agent: [String] = AgentGrants.own + AgentGrants.shared + AgentGrants.memory
    /// The grants of `hypha llm`. It reads and writes tasks because it runs the agents that are only a prompt.
    private static let gateway: [String] =
        ["act agent {me}", "read cluster status"] + AgentGrants.readAndWrite(["cluster gateway", "task >"])
    /// Roles that every cluster has.
    static let standard: [(name: String, grants: [String])] = [
        ("operator", []), ("agent", agent), ("reader", agent.filter { $0.hasPrefix("read ") }), ("gateway", gateway),
    ]

    let name: String
    /// Nil for an operator, who may do everything.
    let grants: [String]?
    var limits: Rights.Limits?

    static func document(_ name: String) -> String { DocumentKind.access.name(prefix + name) }

    /// Nil if there is no such role.
    init?(_ name: String, _ documents: DocumentMap) {
        self.name = name
        if let known = Self.standard.first(where: { $0.name == name }) {
            grants = name == "operator" ? nil : known.grants
            return
        }
        let document = Self.document(name)
        func value(_ field: String) -> JSONValue? {
            documents.value(of: field, in: document).flatMap { try? JSONValue($0) }
        }
        guard let texts = value("grants")?.elements else { return nil }
        grants = texts.compactMap(\.string)
        if let stored = value("limits") {
            func number(_ name: String) -> Int? { stored[name]?.double.flatMap { Int(exactly: $0) } }
            limits = Rights.Limits(
                requests: number("requests"), bytes: number("bytes"), withinMs: stored["within_ms"]?.whole ?? 60_000,
                documentsBytes: number("documents_bytes"))
        }
    }

    var json: JSONValue {
        .object(
            [("name", .string(name)), ("grants", grants.map { .texts($0) } ?? .texts(["everything"]))]
                + (limits.map { [("limits", $0.json)] } ?? []))
    }
}

extension Rights.Limits {
    var json: JSONValue {
        .object(
            (requests.map { [("requests", .number($0))] } ?? []) + (bytes.map { [("bytes", .number($0))] } ?? [])
                + [("within_ms", .number(Int(withinMs)))]
                + (documentsBytes.map { [("documents_bytes", .number($0))] } ?? []))
    }
}
