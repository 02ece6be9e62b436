import CRDT
import Engine
import JSON

/// The connection over which an agent got something, as decisions note it.
extension ConsumerID {
    /// Reads `host` and `session` of a decision; nil if it has none.
    package init?(_ decision: JSONValue) {
        guard let host = decision["host"]?.string.flatMap({ ReplicaID(text: $0) }),
            let session = decision["session"]?.string.flatMap({ UInt64($0) })
        else { return nil }
        self.init(node: host, session: SessionID(session))
    }

    /// The session is text, as a number of that size would lose its last digits.
    package var members: [(key: String, value: JSONValue)] {
        [("host", .string("\(node)")), ("session", .string("\(session.rawValue)"))]
    }
}
