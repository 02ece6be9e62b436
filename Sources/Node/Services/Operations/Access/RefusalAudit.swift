import Engine
import Gossip
import JSON

/// Collects failed authentications and denied requests for the topic `hypha.audit`.
///
/// Any client can cause these events, so they are rate-limited. The first refusal of each origin in a minute is
/// reported immediately, and the rest as one summary at the end of that minute. Origins beyond `maximumOrigins` share
/// one summary.
package struct RefusalAudit: Sendable {
    private static let maximumOrigins = 100
    private static let windowMs: UInt64 = 60_000

    /// The source of refusals, such as one subject, token or host. `type` is the type of the audit event, and `field`
    /// is the event field that holds `name`.
    private struct Origin: Hashable, Comparable, Sendable {
        let type: String
        let field: String
        let name: String

        static func < (a: Origin, b: Origin) -> Bool { (a.type, a.field, a.name) < (b.type, b.field, b.name) }
    }

    /// For each origin seen in this window: the number of unreported refusals, and the reason for the last one.
    private var origins: [Origin: (count: Int, reason: String)] = [:]
    /// Origins whose first refusal is still to be reported.
    private var new: [Origin] = []
    private var newSince: Instant?
    private var windowEnd: Instant?

    var wake: Instant? { newSince ?? windowEnd }

    /// Records that a verified caller was denied a request.
    package mutating func note(denied caller: Caller, _ error: NodeError, _ now: Instant) {
        let name = caller.isAuthenticated ? caller.rights.subject : "anonymous"
        note(Origin(type: "access.refused", field: "subject", name: name), error.message, now)
    }

    /// Records a request whose credential was invalid, or did not allow it to act as the agent that it named.
    package mutating func note(failed credential: Credential, _ error: NodeError, _ now: Instant) {
        let (field, name) =
            switch credential.identity {
            case .token(let id, _): ("token", id)
            case .statement(let statement): ("subject", statement.subject)
            case .key(let id): ("key", "\(id)")
            case .tenant(let name, _, _): ("tenant", name)
            case .loopback, .network: ("subject", "anonymous")
            }
        let type = error.status == 403 ? "access.refused" : "authentication.failed"
        note(
            Origin(type: type, field: field, name: String(decoding: name.utf8.prefix(255), as: UTF8.self)),
            error.message, now)
    }

    /// Records a credential from this host that the HTTP server rejected before the request reached `Access`.
    package mutating func note(failedFrom host: String, _ reason: String, _ now: Instant) {
        note(Origin(type: "authentication.failed", field: "host", name: host), reason, now)
    }

    private mutating func note(_ origin: Origin, _ reason: String, _ now: Instant) {
        let hasCapacity = origins[origin] != nil || origins.count < Self.maximumOrigins
        let origin = hasCapacity ? origin : Origin(type: origin.type, field: "subject", name: "others")
        if origins[origin] == nil {
            new.append(origin)
            newSince = newSince ?? now
        }
        let reason = SecretScrubber.clean(reason)
        origins[origin] = ((origins[origin]?.count ?? 0) + 1, String(decoding: reason.utf8.prefix(512), as: UTF8.self))
        windowEnd = windowEnd ?? now.advanced(milliseconds: Self.windowMs)
    }

    /// The events to publish now.
    mutating func takeDue(_ now: Instant) -> [(type: String, fields: JSONValue)] {
        guard let wake, wake <= now else { return [] }
        let isOver = windowEnd.map { $0 <= now } ?? true
        let due = isOver ? origins.keys.sorted() : new
        defer {
            for origin in due { origins[origin]?.count = 0 }
            (new, newSince) = ([], nil)
            if isOver { (origins, windowEnd) = ([:], nil) }
        }
        return due.compactMap { origin in
            guard let (count, reason) = origins[origin], count > 0 else { return nil }
            let fields: JSONValue = [
                origin.field: .string(origin.name), "count": .number(count), "last": .string(reason),
            ]
            return (origin.type, fields)
        }
    }
}
