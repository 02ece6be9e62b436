import CRDT
import Gossip

/// A view over the replicated log, with requests of its own.
///
/// A service folds what the engine has applied, answers from that, and changes the world only by writing through the engine.
/// So the same log gives the same answers at every node. `docs/internals/services.md` shows a whole one.
///
/// Besides these members a service has `answer(_:_:_:_:_:)`, which the core calls with a request of its own type:
///
///     mutating func answer(
///         _ request: Request, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
///     ) throws(NodeError)
package protocol Service: Sendable {
    /// What a client can ask.
    associatedtype Request: ServiceRequest

    /// What the engine has to know of its documents and topics.
    static var declarations: Declarations { get }
    /// The kinds of events that it follows now: `apply` is called for those alone. `apply` itself cannot change them.
    var followedEvents: EventKinds { get }

    /// Follows what the engine has applied. The same change may come twice: read the document again, never add up.
    mutating func apply(_ change: Change, _ engine: borrowing Engine)
    /// Shows an event of a private kind to the clients that may see it. Called in the order of the log, after `apply`.
    mutating func deliver(_ event: AppliedEvent, _ engine: inout Engine, _ reaction: inout Reaction)
    /// Follows what happened to clients and peers.
    mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction)
    /// Does what has become due. Called after changes and occurrences, and at `wake`.
    mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction)
    /// When `advance` is due without any change; nil for never.
    var wake: Instant? { get }
    /// Writes the service's metrics.
    func measure(into out: inout MetricsWriter)
}

extension Service {
    package static var declarations: Declarations { Declarations() }
    package var followedEvents: EventKinds { [] }
    package mutating func apply(_ change: Change, _ engine: borrowing Engine) {}
    package mutating func deliver(_ event: AppliedEvent, _ engine: inout Engine, _ reaction: inout Reaction) {}
    package mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {}
    package mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {}
    package var wake: Instant? { nil }
    package func measure(into out: inout MetricsWriter) {}
}

/// A set of kinds of events.
package struct EventKinds: OptionSet, Sendable {
    package let rawValue: UInt8
    package init(rawValue: UInt8) { self.rawValue = rawValue }

    package static let semp = EventKinds(.semp)
    package static let bus = EventKinds(.bus)
    package static let message = EventKinds(.message)
    package static let chat = EventKinds(.chat)
    package static let all = EventKinds(rawValue: .max)

    package init(_ kind: EventKind) { rawValue = 1 << kind.rawValue }
}

extension Instant {
    /// The earlier of two moments at which something is due, if anything is.
    package static func earliest(_ a: Instant?, _ b: Instant?) -> Instant? {
        guard let a, let b else { return a ?? b }
        return min(a, b)
    }
}
