import CRDT
import Engine
import Gossip
import JSON
import Transport

/// Short-lived credentials for one path, for web pages that cannot send headers. They are signed with a key derived
/// from the cluster's key, so every node accepts them without storing them.
struct Tickets: Sendable {
    private static let lifetimeMs: UInt64 = 30_000

    /// The first key, which all peers have, signs new tickets, and all of them verify.
    private var keys: [[UInt8]] = []

    /// For a cluster without a key, which issues no tickets.
    init() {}

    init(_ secrets: Cluster.Secrets?) {
        guard let library = try? OpenSSL.shared.get() else { return }
        keys = (secrets?.liveKeys ?? []).map { library.derive($0.secret, for: "hypha ticket 1") }
    }

    /// Issues a ticket with the same rights as a credential.
    func make(_ identity: Credential.Identity, for path: String) throws(Refusal) -> String {
        guard let key = keys.first, let library = try? OpenSSL.shared.get() else {
            throw Refusal(
                .conflict, "this cluster has no key to sign a ticket with; `hypha key new` creates one")
        }
        var members: [(key: String, value: JSONValue)] = [
            ("until", .number("\(WallClock.milliseconds() + Self.lifetimeMs)")), ("path", .string(path)),
        ]
        var holder = identity
        if case .tenant(let name, let inner, let issuedMs) = identity {
            members.append(("tenant", .string(name)))
            members.append(("issued", .number("\(min(issuedMs, WallClock.milliseconds()))")))
            holder = inner
        }
        switch holder {
        case .loopback, .network, .tenant: throw Refusal(.unauthenticated, "a ticket needs a token")
        case .key(let id): members.append(("key", .string("\(id)")))
        case .token(let id, let digest):
            members += [("token", .string(id)), ("digest", .string(Base64URL.encode(digest)))]
        case .statement(let statement):
            members += [
                ("subject", .string(statement.subject)), ("roles", .texts(statement.roles)),
                ("ends", .number("\(statement.untilMs)")), ("signers", .texts(statement.signers)),
            ]
        }
        let text = JSONValue.object(members).encoded()
        return "\(Base64URL.encode(text)).\(Base64URL.encode(library.mac(key, text)))"
    }

    /// The credential in a ticket for this path; nil if the ticket is invalid or expired.
    func open(_ ticket: String, for path: String) -> Credential.Identity? {
        let parts = ticket.split(separator: ".").map { Array($0.utf8) }
        guard parts.count == 2, let text = Self.bytes(parts[0]), let seal = Self.bytes(parts[1]),
            let library = try? OpenSSL.shared.get(),
            keys.contains(where: { library.mac($0, text).equalsInConstantTime(seal) }),
            let content = try? JSONValue(text), content["path"]?.string == path,
            content["until"]?.double ?? 0 > Double(WallClock.milliseconds()), let holder = Self.identity(in: content)
        else { return nil }
        guard let tenant = content["tenant"]?.string else { return holder }
        return .tenant(tenant, holder, issuedMs: content["issued"]?.whole ?? 0)
    }

    private static func identity(in content: JSONValue) -> Credential.Identity? {
        if let id = content["token"]?.string, let digest = content["digest"]?.string {
            return .token(id, digest: bytes(Array(digest.utf8)) ?? [])
        }
        if let id = content["key"]?.string { return ClusterKey.ID(id).map { .key($0) } }
        guard let subject = content["subject"]?.string, let untilMs = content["ends"]?.whole else { return nil }
        func texts(_ name: String) -> [String] { content[name]?.elements?.compactMap(\.string) ?? [] }
        return .statement(.init(subject: subject, roles: texts("roles"), untilMs: untilMs, signers: texts("signers")))
    }

    private static func bytes(_ text: [UInt8]) -> [UInt8]? { try? Base64URL.decode(text.span.bytes) }
}
