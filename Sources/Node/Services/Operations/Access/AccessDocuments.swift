import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// Tokens, roles, tenants and signers.
    package static let access = DocumentKind(rawValue: "access")
}

/// A token that the server generated. Its text is shown once and never stored.
package struct NewToken: Sendable {
    package let id: String
    /// The text that the client sends: `hyt_ID_SECRET`.
    package let text: String
    /// The SHA-256 of the secret.
    package let digest: [UInt8]
    /// The token's model key, which is derived from its secret and can only call models, and that key's digest.
    package var modelKey: (text: String, digest: [UInt8])?

    package init(id: String, text: String, digest: [UInt8]) { (self.id, self.text, self.digest) = (id, text, digest) }
}

/// A stored token. Times are in milliseconds since the Unix epoch.
///
/// This type decides whether a token has ended, and why. The revocation or expiry of an ancestor (`Lineage`) counts as the
/// token's own.
struct Token: JSONView {
    static let prefix = "token/"

    enum Field {
        static let subject = Stored(.access, "subject", .anyName)
        /// Raw bytes, not JSON.
        static let digest = "digest", modelDigest = "model_digest"
        static let roles = Stored(.access, "roles", .list(of: .anyName))
        static let grants = Stored(.access, "grants", .list(of: .text))
        static let created = Stored<UInt64>(.access, "created", .count)
        static let until = Stored<UInt64>(.access, "until", .count)
        /// Set while the holder may renew the token. Its renewals have a field of their own, which counts only as long,
        /// so they cannot undo an operator's concurrent change.
        static let lifetime = Stored<UInt64>(.access, "lifetime", .count)
        static let renewedUntil = Stored<UInt64>(.access, "renewed_until", .count)
        /// The expiry to which a manager of access has shortened the token. Only such a caller may set a later one.
        static let retiredAt = Stored<UInt64>(.access, "retired_at", .count)
        static let revoked = Stored<UInt64>(.access, "revoked", .count)
        /// Set instead of `revoked` if the work continues, so that it cannot replace a concurrent full revocation.
        static let superseded = Stored<UInt64>(.access, "superseded", .count)
        static let principal = Stored(.access, "principal", .anyName)
        static let audience = Stored(.access, "audience", .text)
        static let parent = Stored<TokenParent>(.access, "parent", .record)
        static let cutoff = Stored(.access, "cutoff", .text)
        /// Set if the token was created when grants for capabilities existed.
        static let namesCapabilities = Stored<Bool>(.access, "names_capabilities", .bool)
    }

    struct Revocation: Sendable {
        enum Cause: Sendable {
            case request
            /// The token had expired and had a successor. That does not stop its work.
            case superseded
            /// The token's parent is a signed credential whose key is no longer trusted.
            case signerRemoved
        }

        /// The token that was revoked: this one or an ancestor.
        let token: Name
        let ms: UInt64
        let cause: Cause
    }

    let id, subject: Name
    let lineage: Lineage
    /// The id of the `TokenCutoff` that its node had when it was created.
    let cutoff: String?
    let digest: [UInt8], modelDigest: [UInt8]?
    let roles: [Name]
    let grants: [String]
    let createdMs: UInt64
    /// The expiry that was set for this token, and the earliest one in its chain.
    let ownUntilMs, untilMs: UInt64
    /// Whether this token itself was revoked. That is final, whereas a removed signer can be trusted again.
    let isRevokedItself: Bool
    /// The earliest revocation in its chain. One that stops work takes precedence.
    let revocation: Revocation?
    /// The validity that each renewal by its holder gives it; nil if the holder may not renew it.
    let lifetimeMs: UInt64?
    /// The identity in another service for which the token was issued. Revoking that identity revokes the token.
    let principal: Name?
    let audience: String?
    private let namesCapabilities: Bool

    static let schemaName: String? = "Token"
    static let fields: [JSONField<Self>] = [
        .computed("id", \.id, .anyName), .computed("subject", \.subject, .anyName, "The token's holder."),
        .computed("roles", \.roles, .list(of: .anyName)), .computed("grants", \.grants, .list(of: .text)),
        .computed("audience", \.audience, .optional(.text), "The only API that accepts the token.").omittingNull,
        .computed("parent", \.lineage.parent, .optional(.record), "Its creator. A token from 0.3.0 has none.")
            .omittingNull,
        .computed("created_at", \.createdMs, .time),
        .computed("expires_at", { $0.ownUntilMs == .max ? nil : $0.ownUntilMs }, .optional(.time)).omittingNull,
        .computed(
            "ancestor_expires_at", { $0.untilMs < $0.ownUntilMs ? $0.untilMs : nil }, .optional(.time),
            "Set if an ancestor expires earlier. The token ends then, unless that ancestor is renewed."
        ).omittingNull,
        .computed("renewable", { $0.lifetimeMs != nil }, .bool, "Whether its holder may renew it.").omitting(
            json: "false"),
        .computed("revoked_at", \.revokedMs, .optional(.time)).omittingNull,
        .computed(
            "revoked_with", { $0.revocation?.token == $0.id ? nil : $0.revocation?.token }, .optional(.anyName),
            "The ancestor whose revocation has ended the token."
        ).omittingNull,
    ]

    static func document(_ id: Name) -> String { DocumentKind.access.name(Name(prefix + id.text)) }

    static func all(_ documents: DocumentMap) throws(NodeError) -> [Token] {
        let tokens = try Access.names(prefix, documents).map { (id) throws(NodeError) in try Token(id, documents) }
        return tokens.compactMap(\.self)
    }

    /// Nil if there is no such token.
    init?(_ id: Name, _ documents: DocumentMap, depth: Int = 0) throws(NodeError) {
        let fields = documents.fields(of: Self.document(id))
        guard let subject = try Field.subject.value(in: fields),
            let digest = fields.first(where: { $0.name == Field.digest })?.value
        else { return nil }
        (self.id, self.subject, self.digest) = (id, subject, digest)
        (roles, grants) = (try Field.roles.value(in: fields) ?? [], try Field.grants.value(in: fields) ?? [])
        modelDigest = fields.first { $0.name == Field.modelDigest }?.value
        (createdMs, lifetimeMs) = (try Field.created.value(in: fields) ?? 0, try Field.lifetime.value(in: fields))
        let renewedMs = lifetimeMs == nil ? nil : try Field.renewedUntil.value(in: fields)
        ownUntilMs = max(try Field.until.value(in: fields) ?? .max, renewedMs ?? 0)
        let lineage = try Lineage(try Field.parent.value(in: fields), documents, depth: depth)
        (self.lineage, untilMs) = (lineage, min(ownUntilMs, lineage.ancestors.first?.untilMs ?? .max))
        let (revoked, superseded) = (try Field.revoked.value(in: fields), try Field.superseded.value(in: fields))
        isRevokedItself = revoked != nil || superseded != nil
        var times: [(ms: UInt64?, cause: Revocation.Cause)] = [(revoked, .request), (superseded, .superseded)]
        for signer in lineage.parent?.signers ?? [] {
            times.append((try SignerRecord.removalMs(of: signer, documents), .signerRemoved))
        }
        let own = times.map { time in time.ms.map { Revocation(token: id, ms: $0, cause: time.cause) } }
        func rank(_ revocation: Revocation) -> (Int, UInt64) {
            (revocation.cause == .superseded ? 1 : 0, revocation.ms)
        }
        revocation = (own + [lineage.ancestors.first?.revocation]).compactMap(\.self).min { rank($0) < rank($1) }
        cutoff = try Field.cutoff.value(in: fields)
        principal = try Field.principal.value(in: fields)
        audience = try Field.audience.value(in: fields)
        namesCapabilities = try Field.namesCapabilities.value(in: fields) ?? false
    }

    /// Its own grants. A token from before the grants for capabilities keeps all capabilities.
    var effectiveGrants: [String] { namesCapabilities ? grants : grants + [CapabilityGrant.all] }

    var revokedMs: UInt64? { revocation?.ms }
    var isSuperseded: Bool { revocation?.cause == .superseded }

    /// When it ends or has ended. A token with a missing ancestor has never been valid at this node.
    var endMs: UInt64 { lineage.missing == nil ? min(revokedMs ?? .max, untilMs) : createdMs }

    /// Whether it has all roles and grants of another token, and no further denial among its own grants.
    func hasRights(of other: Token) -> Bool {
        let added = Set(grants).subtracting(other.grants)
        return Set(roles).isSuperset(of: other.roles) && Set(grants).isSuperset(of: other.grants)
            && !added.contains { $0.hasPrefix("not ") }
    }

    func isOver(atMs now: UInt64) -> Bool { revocation != nil || untilMs <= now || lineage.missing != nil }

    /// Whether a missing ancestor may still be on its way. Otherwise it has ended, and a node has deleted it.
    func awaitsAncestor(_ tx: borrowing Transaction) -> Bool {
        lineage.missing != nil && (tx.cluster.mayLackRevocations || tx.nowMs < createdMs + TokenIndex.keptMs)
    }

    /// Why it has ended, as the rest of a sentence that starts with "the token"; nil if it has not, or if that is not
    /// known yet (`awaitsAncestor`).
    func ending(_ tx: borrowing Transaction) -> String? {
        func ended(with ancestor: Name, _ reason: String) -> String {
            "has ended because its ancestor \(ancestor.shown) \(reason)"
        }
        if isCutOff(tx) { return "was revoked together with the cluster key" }
        if let revocation {
            let reason =
                revocation.cause == .signerRemoved
                ? "was created with a credential whose signer is no longer trusted" : "was revoked"
            return revocation.token == id ? reason : ended(with: revocation.token, reason)
        }
        let now = tx.nowMs
        guard ownUntilMs > now else { return "has expired; ask an operator for a new one" }
        if let expired = lineage.ancestors.first(where: { $0.ownUntilMs <= now }) {
            return ended(with: expired.id, "has expired; ask an operator to renew that token, or for a new one")
        }
        guard let missing = lineage.missing, !awaitsAncestor(tx) else { return nil }
        return ended(with: missing, "no longer exists; ask an operator for a new one")
    }
}

/// The grants that make up the role `agent`. Adapters also use them for their tokens.
package enum AgentGrants {
    /// The agent's own name and namespace.
    package static let own = ["act agent {me}", "read context agent.{me}", "write context agent.{me}"]
    /// Grants for the data that all agents share. The wildcard in `context >` does not match the reserved namespaces
    /// (see `Grants`).
    package static let shared: [String] =
        ["read cluster status", "read cluster registry", "write cluster registry", "use model >", CapabilityGrant.all]
        + ["use task >", "write task >"]
        + readAndWrite(["cluster votes", "scope >", "topic >", "context >", "chat >", "group >", "agent >", "blob >"])
    /// Grants for the knowledge graph, for the memory of the user with the agent's name, and for the default memory,
    /// which serves requests that name no tenant and user.
    static let memory = readAndWrite([
        "memory graph", "memory *.{me}",
        "memory 00000000-0000-0000-0000-000000000000.00000000-0000-0000-0000-000000000001",
    ])

    /// A read grant and a write grant for each `KIND PATTERN`.
    package static func readAndWrite(_ targets: [String]) -> [String] {
        targets.flatMap { ["read \($0)", "write \($0)"] }
    }
}

/// A named set of grants and limits.
struct Role: JSONView {
    static let prefix = "role/"
    private static let agent: [String] = AgentGrants.own + AgentGrants.shared + AgentGrants.memory
    private static let reader: [String] = agent.filter { $0.hasPrefix("read ") } + ["read task >"]
    /// The grants of `hypha llm`. It reads and writes tasks because it runs prompt-only agents.
    private static let gateway: [String] =
        ["act agent {me}", "read cluster status", "use model >"]
        + AgentGrants.readAndWrite(["cluster gateway", "task >", "blob >"])
    /// The built-in roles.
    static let standard: [(name: Name, grants: [String])] = [
        ("operator", []), ("agent", agent), ("reader", reader), ("gateway", gateway),
    ]

    static let storedGrants = Stored(.access, "grants", .list(of: .text))
    static let storedLimits = Stored<Limits>(.access, "limits", .record)

    struct Limits: JSONRecord {
        var value = Rights.Limits(withinMs: 60_000)

        private static let positive = JSONType<Int?>.optional(.integer(1...Int.max))
        static let fields: [JSONField<Self>] = [
            .field("requests", \.value.requests, positive).omittingNull,
            .field("bytes", \.value.bytes, positive, "The maximum total size of request bodies in the window.")
                .omittingNull,
            .field("within_ms", \.value.withinMs, .integer(1_000...86_400_000), "The window of both limits."),
            .field("documents_bytes", \.value.documentsBytes, positive, "By default a quarter of `--documents-bytes`.")
                .omittingNull,
        ]
    }

    let name: Name
    /// Nil for an operator, who may do everything.
    let grants: [String]?
    var limits: Limits?

    static let schemaName: String? = "Role"
    static let fields: [JSONField<Self>] = [
        .computed("name", \.name, .anyName),
        .computed("grants", { $0.grants ?? ["everything"] }, .list(of: .text), "`everything`, or the list of grants."),
        .computed("limits", \.limits, .optional(.record)).omittingNull,
    ]

    static func document(_ name: Name) -> String { DocumentKind.access.name(Name(prefix + name.text)) }

    /// Nil if there is no such role.
    init?(_ name: Name, _ documents: DocumentMap) throws(NodeError) {
        self.name = name
        if let known = Self.standard.first(where: { $0.name == name }) {
            grants = name == "operator" ? nil : known.grants
            return
        }
        let fields = documents.fields(of: Self.document(name))
        guard let stored = try Self.storedGrants.value(in: fields) else { return nil }
        (grants, limits) = (stored, try Self.storedLimits.value(in: fields))
    }
}

extension NewToken {
    /// The first segment of a wrapped token.
    private static let header = Base64URL.encode(Array(#"{"alg":"hypha","typ":"JWT"}"#.utf8)) + "."

    /// Gives a token the form of a JSON Web Token (RFC 7519), for clients that read its claims. The token takes the place
    /// of the signature. Nodes ignore the claims.
    package static func wrap(_ token: String, claims: JSONValue) -> String {
        "\(header)\(Base64URL.encode(claims.encoded())).\(Base64URL.encode(Array(token.utf8)))"
    }

    /// The token inside a wrapped one; nil for any other text.
    package static func unwrap(_ text: String) -> String? {
        text.dropping(prefix: header)?.split(separator: ".").last.flatMap { String(base64: $0) }
    }
}
