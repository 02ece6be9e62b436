import CRDT
import Gossip
import JSON

/// Identifies an HTTP request that awaits its reply. The server assigns the id and does not reuse it until the reply.
/// Pipelined requests are the exception (`NodeCore.Progress.answered`): they share an id and get their replies in order.
package struct RequestID: IntegerKey {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
}

/// Identifies a client connection on `/ws` or an event stream. The server assigns the id and never reuses it.
package struct SessionID: IntegerKey, Comparable {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }

    /// Whether this is no connection but a worker's long poll, which `Presence` also lists.
    package var isPoll: Bool { rawValue >> 63 == 1 }
}

/// Identifies a group of sessions that subscribe to exactly the same events, so that a frame is encoded once for all of
/// them. The core assigns the id. Channel 0 carries every SEMP event and always exists.
package struct ChannelID: Hashable, Comparable, Sendable {
    package let rawValue: UInt32
    package init(_ rawValue: UInt32) { self.rawValue = rawValue }
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}
