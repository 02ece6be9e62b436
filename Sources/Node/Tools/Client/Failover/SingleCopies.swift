import JSON

/// The writes of a client that only one node has, because that node had no peer (docs/reference/retries.md).
///
/// A write that has created something under an id is kept, to be sent again at another node. Any other write could
/// overwrite a later one, so it only marks its node as one that the client should not leave.
struct SingleCopies {
    struct Write {
        /// The caller that has sent the write. Copies of a client may have different ones.
        let sender: Client.Identity
        let request: Client.Request
        let node: NodeURL
        /// A causal token that covers the write.
        let clock: String
        /// The id of what it has created.
        let id: String?
        let bytes: Int
    }

    private static let maximumWrites = 1_000
    private static let maximumBytes = 8 << 20
    /// How long the client uses a node without a peer before it looks for another, or waits to send writes again.
    private static let interval = Duration.seconds(5)

    private var writes: [Write] = []
    private var bytes = 0
    /// The nodes with writes that are not kept.
    private var irreplaceable: Set<NodeURL> = []
    private var accepted: (node: NodeURL, until: ContinuousClock.Instant)?
    private var postponed: (node: NodeURL, until: ContinuousClock.Instant)?

    /// Notes that `node` has no peer, and that the client has no better one.
    mutating func accept(_ node: NodeURL, now: ContinuousClock.Instant) { accepted = (node, now + Self.interval) }

    func accepts(_ node: NodeURL, now: ContinuousClock.Instant) -> Bool {
        accepted.map { $0.node == node && now < $0.until } ?? false
    }

    func hasIrreplaceable(at node: NodeURL) -> Bool { irreplaceable.contains(node) }

    /// Notes a write with one copy. Returns whether it is the first at its node.
    mutating func add(_ request: Client.Request, _ response: Client.Response, from sender: Client.Identity) -> Bool {
        let node = response.node
        let isFirst = !irreplaceable.contains(node) && !writes.contains { $0.node == node }
        dropWrites(undoneBy: request)
        let body = request.body?.encoded() ?? []
        let hasID = request.retry == .withIdempotencyKey || request.body?["id"]?.string != nil
        guard request.method == .post, request.retry != .ifNotExecuted, hasID, [201, 202].contains(response.status),
            request.body?.blobReferences.isEmpty == true, let clock = response.clock,
            writes.count < Self.maximumWrites, bytes + body.count <= Self.maximumBytes
        else {
            irreplaceable.insert(node)
            return isFirst
        }
        let id = (try? response.json())?["id"]?.string
        writes.append(Write(sender: sender, request: request, node: node, clock: clock, id: id, bytes: body.count))
        bytes += body.count
        return isFirst
    }

    /// Notes that a peer has confirmed a write of `node`, and so has the earlier ones.
    mutating func confirm(_ node: NodeURL) {
        irreplaceable.remove(node)
        _ = remove { $0.node == node }
    }

    /// Removes and returns the writes to send to `node`, oldest first.
    mutating func take(for node: NodeURL, now: ContinuousClock.Instant) -> [Write] {
        if let postponed, postponed.node == node, now < postponed.until { return [] }
        return remove { $0.node != node }
    }

    /// Returns writes that `node` could not take now.
    mutating func putBack(_ rest: ArraySlice<Write>, for node: NodeURL, now: ContinuousClock.Instant) {
        writes.insert(contentsOf: rest, at: 0)
        bytes += rest.reduce(0) { $0 + $1.bytes }
        postponed = (node, now + Self.interval)
    }

    /// Sending a creation again must not bring back what the client has deleted, cancelled or paused.
    private mutating func dropWrites(undoneBy request: Client.Request) {
        var subject = request.path.description.prefix { $0 != "?" }
        if let verb = ["/cancel", "/pause"].first(where: { subject.hasSuffix($0) }), request.method == .post {
            subject = subject.dropLast(verb.count)
        } else if request.method != .delete {
            return
        }
        _ = remove { write in
            let path = write.request.path.description.prefix { $0 != "?" }
            return "\(path)/".hasPrefix("\(subject)/")
                || write.id.map { subject.hasSuffix("/\($0.percentEncoded)") } == true
        }
    }

    private mutating func remove(where isRemoved: (Write) -> Bool) -> [Write] {
        let removed = writes.filter(isRemoved)
        writes.removeAll(where: isRemoved)
        bytes -= removed.reduce(0) { $0 + $1.bytes }
        return removed
    }
}
