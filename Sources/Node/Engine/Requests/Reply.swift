import CRDT

/// The head of an answer; its body lies in the effects' bytes.
@dynamicMemberLookup package struct Reply: Sendable {
    /// HTTP status.
    package var status: UInt16
    /// What the body is.
    package var content: Content
    /// What the answer says about causal tokens.
    package var tokens = Tokens()
    private var box = Box.none

    /// Keeps the headers out of line, because every effect is as large as a reply.
    private enum Box: Sendable {
        case none
        indirect case some(Headers)
    }

    /// What only some answers say.
    package struct Headers: Sendable {
        /// Milliseconds since the Unix epoch at which signals were read, for the header `Hypha-Tick`.
        package var tick: UInt64?
        /// The list was cut to a bearable size: the stamp to give as `before` for what follows, for the header `Hypha-More`.
        package var more: HybridTimestamp?
        /// The stamp of the write to a document that the answer tells of, for the header `Hypha-Stamp`: the request's own, or
        /// an earlier one that had done the same.
        package var stamp: HybridTimestamp?
        /// The write that made what the answer shows, for the header `ETag`: conditions of later requests may name it.
        package var tag: HybridTimestamp?
        /// What a write has reached that asked for more than this node, for the header `Hypha-Ack`.
        package var ack: AckLevel?
        /// When a request that came too soon may come again, for the header `Retry-After`.
        package var retrySeconds: Int?
        /// With a list: how much of the cluster this node sees, for the header `Hypha-Reachable`.
        package var reach: Reach?
    }

    /// Nil if the answer has none of them.
    package var headers: Headers? { if case .some(let headers) = box { headers } else { nil } }

    /// One of the headers.
    package subscript<Value>(dynamicMember header: WritableKeyPath<Headers, Value?>) -> Value? {
        get { headers?[keyPath: header] }
        set {
            var changed = headers ?? Headers()
            changed[keyPath: header] = newValue
            box = .some(changed)
        }
    }

    /// Three texts that lie one after the other in the effects' bytes; an empty one is not said.
    package struct Tokens: Sendable {
        /// All three.
        package private(set) var range = 0..<0
        private var clockBytes = 0
        private var behindBytes = 0

        package init() {}

        init(from start: Int, clock: Int, behind: Int, lost: Int) {
            (range, clockBytes, behindBytes) = (start..<start + clock + behind + lost, clock, behind)
        }

        /// What the client has seen with this answer, for the header `Hypha-Clock`.
        package var clock: Range<Int> { range.lowerBound..<range.lowerBound + clockBytes }
        /// What of the request's clock was not read here when the wait was over, for `Hypha-Clock-Behind`.
        package var behind: Range<Int> { clock.upperBound..<clock.upperBound + behindBytes }
        /// What of the request's clock only a dead log held, for `Hypha-Clock-Lost`.
        package var lost: Range<Int> { behind.upperBound..<range.upperBound }

        /// The texts were copied to another place.
        mutating func move(to start: Int) { range = start..<start + range.count }
    }

    /// How many members a node sees alive, of those that should be here; itself is one of them.
    package struct Reach: Sendable, CustomStringConvertible {
        /// Members that are alive.
        package var alive: UInt16
        /// These, and those that are suspect, or dead and may come back with what they have.
        package var known: UInt16
        /// `alive/known`, as the header has it.
        package var description: String { "\(alive)/\(known)" }
    }

    /// What a body is.
    package enum Content: Sendable {
        case json
        /// The Prometheus text format.
        case metrics
        /// A page for people.
        case page
    }

    /// A reply with this status.
    package init(
        status: UInt16, tick: UInt64? = nil, content: Content = .json, more: HybridTimestamp? = nil,
        stamp: HybridTimestamp? = nil, tag: HybridTimestamp? = nil, retrySeconds: Int? = nil
    ) {
        self.status = status
        self.content = content
        guard tick != nil || more != nil || stamp != nil || tag != nil || retrySeconds != nil else { return }
        box = .some(Headers(tick: tick, more: more, stamp: stamp, tag: tag, retrySeconds: retrySeconds))
    }
}
