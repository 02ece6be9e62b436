import CRDT

/// The status and headers of a response. Its body is in `Effects.bytes`.
@dynamicMemberLookup package struct Reply: Sendable {
    /// HTTP status.
    package var status: UInt16
    package var content: Content
    /// Whether everything that the reply reveals is known to be on the disk, so that it need not wait for later writes.
    var isSynced = false
    /// For a reply that has waited for its ack level: its place in `PipelinedReplies`.
    var place: UInt16?
    /// The causal token headers.
    package var tokens = Tokens()
    private var box = Box.none

    /// Keeps the headers out of line, because every effect is as large as a reply.
    private enum Box: Sendable {
        case none
        indirect case some(Headers)
    }

    /// Optional response headers.
    package struct Headers: Sendable {
        /// Milliseconds since the Unix epoch at which signals were read, for the header `Hypha-Tick`.
        package var tick: UInt64?
        /// For a list that continues: the cursor of the next page, which a handler sets, and that page's URL, which the
        /// core adds (`Link`).
        package var cursor: String?, nextPage: String?
        /// The stamp of the document write that the response reports (`Hypha-Stamp`). It is the request's own write, or
        /// an earlier one with the same effect.
        package var stamp: HybridTimestamp?
        /// The stamp of the returned version, for use in conditional requests (`ETag`).
        package var tag: HybridTimestamp?
        /// The level that a write has reached, if it requested more than a local write (`Hypha-Ack`).
        package var ack: AckLevel?
        /// The delay before the client may retry (`Retry-After`).
        package var retrySeconds: Int?
        /// For a list: how much of the cluster this node can reach (`Hypha-Reachable`).
        package var reach: Reach?
        /// For a search: whether it compared `meaning`, or only `words` (`Hypha-Searched-By`).
        package var searchedBy: String?
        /// Whether the server reports the caller's account to a gateway (`Hypha-Account`).
        package var namesAccount: Bool?
    }

    /// Nil if no optional header was set.
    package var headers: Headers? { if case .some(let headers) = box { headers } else { nil } }

    package subscript<Value>(dynamicMember header: WritableKeyPath<Headers, Value?>) -> Value? {
        get { headers?[keyPath: header] }
        set {
            var changed = headers ?? Headers()
            changed[keyPath: header] = newValue
            box = .some(changed)
        }
    }

    /// Three consecutive header values in `Effects.bytes`. An empty value is not sent.
    package struct Tokens: Sendable {
        /// The range of all three values.
        package private(set) var range = 0..<0
        private var clockBytes = 0
        private var behindBytes = 0

        package init() {}

        init(from start: Int, clock: Int, behind: Int, lost: Int) {
            (range, clockBytes, behindBytes) = (start..<start + clock + behind + lost, clock, behind)
        }

        /// The state that the client has observed with this response (`Hypha-Clock`).
        package var clock: Range<Int> { range.lowerBound..<range.lowerBound + clockBytes }
        /// The part of the request's clock that was still missing at the timeout (`Hypha-Clock-Behind`).
        package var behind: Range<Int> { clock.upperBound..<clock.upperBound + behindBytes }
        /// The part of the request's clock that no member has (`Hypha-Clock-Lost`).
        package var lost: Range<Int> { behind.upperBound..<range.upperBound }

        /// Updates the ranges after the values were copied to `start`.
        mutating func move(to start: Int) { range = start..<start + range.count }
    }

    /// The numbers of live and expected members, both including this node.
    package struct Reach: Sendable, CustomStringConvertible {
        package var alive: UInt16
        /// Members that are alive, suspect, or dead but able to return with their data.
        package var known: UInt16
        /// The header value.
        package var description: String { "\(alive)/\(known)" }
    }

    /// The content type of a body.
    package enum Content: Sendable {
        case json
        /// The Prometheus text format.
        case metrics
        /// An HTML page.
        case page
    }

    package init(
        status: UInt16, tick: UInt64? = nil, content: Content = .json, cursor: String? = nil,
        stamp: HybridTimestamp? = nil, tag: HybridTimestamp? = nil, retrySeconds: Int? = nil
    ) {
        self.status = status
        self.content = content
        guard tick != nil || cursor != nil || stamp != nil || tag != nil || retrySeconds != nil else { return }
        box = .some(Headers(tick: tick, cursor: cursor, stamp: stamp, tag: tag, retrySeconds: retrySeconds))
    }
}
