import CRDT
import Engine
import Gossip
import JSON

/// The type-erased form of a `Response`. Only the core inspects it.
package enum Outcome {
    case reply(Reply, body: [UInt8])
    /// The handler has responded itself, for example by opening a stream.
    case sent
    indirect case wait(Wait)
    /// A coordinator's decision that is not final until the node that received the request confirms it
    /// (`Response.proposed`).
    case proposed(JSONValue, stamp: HybridTimestamp?)
    /// Handle the request again from the start (`Response.restart`).
    case restart

    /// The outcome of a handler whose search has to wait for the archive (`Transaction.search`).
    package static var awaitingArchive: Outcome {
        .wait(Wait(keys: [.archive], ms: 30_000, isLongPoll: false) { throw NodeError.archiveIsSlow })
    }

    /// The outcome of a handler that has to wait for a blob (`BlobView`). It also polls, because a node that is busy with
    /// other blobs may not have begun to load this one.
    package static func awaiting(_ digest: BlobDigest, now: Instant) -> Outcome {
        var wait = Wait(keys: [.blob(digest)], ms: 120_000, isLongPoll: false) { throw NodeError.blobIsSlow }
        wait.retryAt = now.advanced(milliseconds: 250)
        return .wait(wait)
    }

    package struct Wait {
        /// The limits that a wait counts toward. Long polls cannot fill the pool of short waits for peers. A page
        /// that is built in slices waits only for the next iteration of the event loop (`Call.canBuildInSlices`).
        package enum Pool: Sendable { case general, peers, slices }

        package let keys: [WaitKey]
        /// The time limit, counted from `Call.startedAt`.
        package let ms: Int
        /// When to run again even if nothing has changed.
        package var retryAt: Instant?
        /// Whether the wait ends early once the client has closed its side.
        package var isLongPoll = true
        package var pool = Pool.general
        package var timeout: () throws -> Outcome
        /// If set, the waiting request is resumed by calling this instead of running the route's handler again.
        package var next: (@Sendable (inout Transaction) throws(NodeError) -> Outcome)?
        /// The body of the 503 if the node stops first; a plain error by default.
        package var stopped: (@Sendable (_ reason: String) -> [UInt8])?
    }
}

/// The result of a handler whose successful responses have the shape of `Body`. To refuse a request, throw a
/// `NodeError`.
package struct Response<Body: JSONRepresentable> {
    package let outcome: Outcome

    /// A 200 response. `stamp` identifies the write that it reports, for the header `Hypha-Stamp`.
    package static func ok(_ body: Body, stamp: HybridTimestamp? = nil) -> Self {
        with(Reply(status: 200, stamp: stamp), body)
    }

    package static func created(_ body: Body, stamp: HybridTimestamp? = nil) -> Self {
        with(Reply(status: 201, stamp: stamp), body)
    }

    package static func noContent(stamp: HybridTimestamp? = nil) -> Self {
        Self(outcome: .reply(Reply(status: 204, stamp: stamp), body: []))
    }

    /// The client has the current version already (RFC 9110, section 15.4.5).
    package static func notModified(tag: HybridTimestamp?) -> Self {
        Self(outcome: .reply(Reply(status: 304, tag: tag), body: []))
    }

    /// A response with any status and headers.
    package static func with(_ head: Reply, _ body: Body) -> Self {
        guard Body.self is any TextBody.Type, let text = body as? any TextBody else { return other(head, body) }
        var head = head
        head.content = type(of: text).content
        return Self(outcome: .reply(head, body: text.bytes))
    }

    /// A response whose body has the shape that `Route.responding` declares for its status.
    package static func other(_ head: Reply, _ body: some JSONRepresentable) -> Self {
        // A response is short-lived, so it can afford a buffer that rarely has to grow.
        var json: [UInt8] = []
        json.reserveCapacity(960)
        body.appendJSON(to: &json)
        return Self(outcome: .reply(head, body: json))
    }

    /// Throws the error. Use it as the `else` argument of `wait`, to fail on timeout.
    package static func refused(_ error: NodeError) throws -> Self { throw error }

    /// The handler has opened a stream or sent its own frame.
    package static var sent: Self { Self(outcome: .sent) }

    /// The same response with other headers.
    package func changingHead(_ change: (inout Reply) -> Void) -> Self {
        guard case .reply(var head, let body) = outcome else { return self }
        change(&head)
        return Self(outcome: .reply(head, body: body))
    }

    /// The same response for a route with a wider type, such as an `Either` that includes `Body`.
    package func widened<Other>() -> Response<Other> { Response<Other>(outcome: outcome) }

    // MARK: - Waiting

    /// A long poll. The core runs the handler again whenever one of the keys changes, and once more when `ms` have
    /// passed since its first run. If the handler still wants to wait then, `timeout` is the response.
    ///
    /// The core ends the wait when the client leaves, the node stops or the caller's rights change.
    package static func wait(
        for keys: WaitKey..., ms: Int, else timeout: @escaping @autoclosure () throws -> Self
    ) -> Self { Self(outcome: .wait(Outcome.Wait(keys: keys, ms: ms) { try timeout().outcome })) }

    /// The same, but the handler also runs again at `retryAt`.
    package static func wait(
        for keys: [WaitKey], ms: Int, retryAt: Instant?, else timeout: @escaping @autoclosure () throws -> Self
    ) -> Self { Self(outcome: .wait(Outcome.Wait(keys: keys, ms: ms, retryAt: retryAt) { try timeout().outcome })) }

    /// A wait for a handler that must not run twice, because it has written something or keeps state between runs. The
    /// core calls `next` instead, when a key changes and at `retryAt`. Unless `isLongPoll`, the wait continues if the
    /// client closes its sending side.
    package static func wait<Owner: Service & ~Copyable>(
        for keys: WaitKey..., ms: Int, retryAt: Instant? = nil, isLongPoll: Bool = false,
        else timeout: @escaping @autoclosure () throws -> Self,
        then next: @escaping @Sendable (inout Owner, inout Transaction) throws -> Self
    ) -> Self {
        var wait = Outcome.Wait(keys: keys, ms: ms, retryAt: retryAt, isLongPoll: isLongPoll) { try timeout().outcome }
        wait.next = { (tx) throws(NodeError) in try tx.with(Owner.self, next).outcome }
        return Self(outcome: .wait(wait))
    }

    /// A short wait for peers, before a handler's first write. The core runs the handler again when a key changes and at `time`, also
    /// if the client closes its sending side. After `ms`, the request fails with the error.
    package static func retry(after keys: [WaitKey], orAt time: Instant, ms: Int, else error: NodeError) -> Self {
        Self(
            outcome: .wait(
                Outcome.Wait(keys: keys, ms: ms, retryAt: time, isLongPoll: false, pool: .peers) { throw error }))
    }

    /// A read barrier: waits until this node has applied all that its peers had written when the request arrived, as if
    /// the client had sent their `Hypha-Clock`. Nil if the request may continue, which it does after a second at most.
    package static func catchUp(_ tx: inout Transaction) -> Self? {
        let (startedAt, patienceMs) = (tx.call.startedAt, ClusterState.patienceMs)
        let waitedMs = tx.now.milliseconds(since: startedAt)
        guard waitedMs < patienceMs, tx.cluster.awaitsPeers(before: startedAt) else { return nil }
        // It polls for entries that follow the response, because a wake-up for each entry would slow down all writes.
        return .retry(
            after: [.peers], orAt: tx.now.advanced(milliseconds: min(1 + waitedMs / 2, patienceMs - waitedMs)),
            ms: Int(patienceMs) + 1, else: .catchingUp)
    }

    /// Sets the body of the 503 that this wait ends with if the node stops.
    package func ifStopped(_ body: @escaping @Sendable (_ reason: String) -> some JSONRepresentable) -> Self {
        guard case .wait(var wait) = outcome else { return self }
        wait.stopped = { body($0).encoded() }
        return Self(outcome: .wait(wait))
    }

    // MARK: - Coordinated routes

    /// The coordinator's decision is not final. The node that received the request passes `proposal` to the route's
    /// `confirm`, once it has applied the coordinator's writes.
    package static func proposed(_ proposal: JSONValue = .null, stamp: HybridTimestamp? = nil) -> Self {
        Self(outcome: .proposed(proposal, stamp: stamp))
    }

    /// For `confirm`: withdraws the proposal, and handles the request again from the start.
    package static var restart: Self { Self(outcome: .restart) }
}

// MARK: - Bodies that are not JSON

/// The body of a route that responds with 204.
package struct NoContent: JSONView {
    package static let fields: [JSONField<Self>] = []
}

/// A response body that is text of another media type.
package protocol TextBody: JSONRepresentable {
    static var mediaType: String { get }
    static var content: Reply.Content { get }
    var bytes: [UInt8] { get }
    init(bytes: [UInt8])
}

extension TextBody {
    package static var jsonType: JSONType<Self> {
        JSONType<String>.text.converting(read: { Self(bytes: Array($0.utf8)) }, write: { Name(bytes: $0.bytes).text })
    }
}

/// Server-Sent Events. The handler opens the stream through `Transaction.clients` and returns `.sent`.
package struct EventStream: TextBody {
    package static let mediaType = "text/event-stream"
    package static let content = Reply.Content.json
    package let bytes: [UInt8]

    package init(bytes: [UInt8]) { self.bytes = bytes }
}

/// The bytes of a blob. A handler responds without them, and the server sends them (`Operation.Transfer`).
package struct BlobContents: TextBody {
    package static let mediaType = "application/octet-stream"
    package static let jsonType = JSONType<String>.text(bytes: 0...Int.max, format: "binary")
        .converting(read: { Self(bytes: Array($0.utf8)) }, write: { Name(bytes: $0.bytes).text })
    package static let content = Reply.Content.json
    package let bytes: [UInt8]

    package init(bytes: [UInt8] = []) { self.bytes = bytes }
}

package struct HTMLPage: TextBody {
    package static let mediaType = "text/html"
    package static let content = Reply.Content.page
    package let bytes: [UInt8]

    package init(bytes: [UInt8]) { self.bytes = bytes }
}
