import CRDT
import Engine
import JSON

/// The connection over which an agent received a grant, as the fields `host` and `session` of a stored decision.
package struct GrantConnection: JSONRecord, Equatable {
    private var host: ReplicaID?
    private var session: UInt64?

    /// The session id is stored as a string, because JSON parsers may round a 64-bit number.
    package static let fields: [JSONField<Self>] = [
        .field("host", \.host, .optional(.replica)).omittingNull,
        .field(
            "session", \.session,
            .optional(JSONType<String>.text.converting(expecting: "digits", read: { UInt64($0) }, write: { "\($0)" }))
        ).omittingNull,
    ]

    package init() {}

    package init(_ consumer: ConsumerID?) { (host, session) = (consumer?.node, consumer?.session.rawValue) }

    /// Nil if the agent did not wait on a connection.
    package var consumer: ConsumerID? {
        guard let host, let session else { return nil }
        return ConsumerID(node: host, session: SessionID(session))
    }
}
