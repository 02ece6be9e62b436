import CRDT
import Engine
import Gossip

/// A subscriber that resumes with a cursor when it moves to another node. It records every event that it receives
/// during the run, across all of its connections.
///
/// Its two queues model the transport. Direct messages (`own`) are delivered before broadcasts (`ring`). When the
/// client changes its channel, the pending broadcasts move to the end of the direct queue. If the pending broadcasts
/// exceed `budget`, they are dropped and the node is notified of an overrun.
final class Client {
    /// A message in transit to the client.
    struct Frame {
        let message: Message
        let bytes: Int
        /// The position of a broadcast in its channel; nil for a direct message.
        let mark: UInt64?
    }

    /// A range of log entries that a node has reported as missed.
    struct Gap: Equatable, Sendable {
        let replica: UInt64
        /// The number of low bits of the log id that the report omits.
        let unnamedBits: UInt64
        let from: UInt64
        /// The last missed sequence number, or `UInt64.max` if the node no longer knows the log.
        let to: UInt64

        func covers(_ name: EntryName) -> Bool {
            (replica ^ name.replica) >> unnamedBits == 0 && from <= name.sequence && name.sequence <= to
        }
    }

    /// An event that the client has received.
    struct Shown {
        let name: EntryName
        let stamp: UInt64
        /// The number of the connection that delivered it.
        let connection: Int
    }

    let number: Int
    var rng: SeededRandom
    let interests: [Interest]
    /// The limit for pending broadcasts, in bytes; nil for a client that reads without delay.
    let budget: Int?
    /// Whether the client subscribes from the earliest retained event instead of the current position.
    let wantsAll: Bool
    /// The time of the first subscription, in microseconds.
    var startedAt: UInt64?
    /// The most recent cursor that the client has received.
    var cursor: String?
    /// The entries that precede the first subscription, and therefore must not be delivered.
    var start = CompactVector()

    var shown: [Int: Shown] = [:]
    /// The time at which each entry was received, in microseconds.
    var seen: [EntryName: UInt64] = [:]
    var gaps: [Gap] = []
    /// For each log: how many of the events that its writer's node has delivered were already checked as causes for
    /// this client. The next causality check continues from there.
    var verified: [UInt64: Int] = [:]

    var session: Session?
    var connections = 0
    /// The start of the current connection, in microseconds.
    var connectedAt: UInt64 = 0
    /// Whether a connection attempt is scheduled.
    var isConnecting = false
    /// Whether the node has confirmed the subscription.
    var isSubscribed = false
    /// The cursor that the client sent on the current connection.
    var resumedFrom = CompactVector()
    /// The last sequence number that the node had applied from each log when the client connected.
    var readAtConnect: [UInt64: UInt64] = [:]
    /// The logs of the running nodes that were unknown to the client's node when the client connected.
    var unknownAtConnect: [UInt64] = []
    /// The highest sequence number received from each log on the current connection.
    var lastSequence: [UInt64: UInt64] = [:]
    /// The nodes that the last `drain` message suggested.
    var suggestedNodes: [Int] = []
    var own: [Frame] = []
    var ring: [Frame] = []
    var ringBytes = 0
    /// The channel position of the last broadcast that the client has read on its current channel.
    var lastMark: UInt64?
    /// Whether the pending broadcasts have exceeded `budget`.
    var hasOverrun = false
    var isOverrunReported = false
    var wantsNotice = false
    /// Whether the next read is scheduled.
    var isReading = false
    /// Set for the final checks, so that a slow client catches up immediately.
    var readsWithoutDelay = false

    init(number: Int, rng: SeededRandom, interests: [Interest], budget: Int?, wantsAll: Bool) {
        self.number = number
        self.rng = rng
        self.interests = interests
        self.budget = budget
        self.wantsAll = wantsAll
    }

    func roll(_ bound: Int) -> Int { Int(rng.below(UInt64(bound))) }

    func wants(_ traits: Traits) -> Bool { interests.contains { $0.wants(traits) } }

    /// Whether the client may miss an event, because one of its copies is in a reported gap or precedes the
    /// subscription.
    func mayMiss(_ copies: [EntryName]) -> Bool {
        copies.contains { name in
            gaps.contains { $0.covers(name) }
                || start.names(name)
        }
    }

    /// Closes the connection and discards the messages in transit.
    func disconnect() {
        session = nil
        own = []
        ring = []
        (ringBytes, lastMark, hasOverrun, wantsNotice, isSubscribed) = (0, nil, false, false, false)
        isOverrunReported = false
    }
}

/// Identifies a log entry by its log and its sequence number.
struct EntryName: Hashable, Sendable {
    let replica: UInt64
    let sequence: UInt64
}
