import CRDT
import Gossip
import JSON

/// A service's access to blobs. To keep a blob, store a reference to it in a document or an event.
///
/// `require`, `contents` and `commit` may throw `NodeError.blobIsSlow`. If a handler passes that on before it has
/// written anything, the dispatcher runs it again when the blob is ready. Background work gets `BlobNotice.ready`, and
/// should also retry after a while.
package struct BlobView: ~Copyable, EngineView {
    /// The total size of the contents that one run of a handler may need, unless it needs only one blob.
    package static let maximumContentsBytes = BlobStore.cacheBytes / 4
    /// How long work without a client of this node relies on a failed search for a blob.
    private static let missMs: UInt64 = 5_000

    let scope: Transaction.Scope
    /// Searches that have begun before this time are repeated.
    private let since: Instant

    init(scope: Transaction.Scope, _ call: Call) {
        let start = call.startedAt
        let hasClient = call.request != nil || call.session != nil
        self.scope = scope
        since = hasClient ? start : Instant(milliseconds: start.milliseconds - min(start.milliseconds, Self.missMs))
    }

    /// The blobs that this node has or refers to, and their keepers.
    package var table: BlobTable { engine.blobs.table }

    /// Whether `table` has all files. It lacks them for a moment after a start.
    package var isListed: Bool { engine.blobs.listing == .done }

    /// Returns a blob once this node has an intact file of it.
    ///
    /// - Throws: 404 if there is no such blob, and 503 if no reachable node has it.
    @discardableResult package func require(_ digest: BlobDigest) throws(NodeError) -> BlobInfo {
        try engine.blobs.require(toRead: digest, since: since)
    }

    /// Loads a whole blob into memory. To load several at once, call this for all of them before passing on an error.
    package func contents(of digest: BlobDigest) throws(NodeError) -> [UInt8] {
        try engine.blobs.contents(of: digest, since: since, now: reaction.now)
    }

    /// The blob for which `NodeError.blobIsSlow` was last thrown.
    package var awaited: BlobDigest? { engine.blobs.awaited }

    /// Turns an upload into a blob. Write a reference to it in the same run of the handler.
    package func commit(_ staged: StagedBlob) throws(NodeError) { try engine.blobs.commit(staged, now: reaction.now) }

    /// Stores bytes as a blob. `BlobNotice.written` follows.
    package func write(_ bytes: [UInt8], for owner: Owner) -> BlobTicket {
        let ticket = engine.blobs.newTicket()
        engine.blobs.submit(.write(bytes, owner, ticket))
        return ticket
    }

    /// Asks the linked peers to confirm blobs. Write the references first. `BlobNotice.copied` follows for each peer.
    package func requestCopies(of digests: [BlobDigest], until deadline: Instant) -> BlobTicket {
        engine.blobs.requestCopies(of: digests, until: deadline, now: reaction.now, engine.kernel)
    }

    /// The nodes, including this one, that have the blobs and all entries that this node had at the request. This node
    /// has also applied all that they had when they confirmed. Nil once the request has ended.
    package func copies(_ ticket: BlobTicket) -> Set<ReplicaID>? {
        engine.blobs.holders(ticket, me: engine.kernel.replica)
    }

    /// Ends a request before its deadline.
    package func endCopies(_ ticket: BlobTicket) { engine.blobs.endCopies(ticket) }

    /// See `BlobStore.erase`.
    package func erase(_ digest: BlobDigest) { engine.blobs.erase(digest) }
}

extension Transaction {
    package var blobs: BlobView { _read { yield BlobView(scope: scope, call) } }
}

extension BlobView {
    private static let digestsPerErasure = 8_192

    /// Makes every node delete at once those of the blobs that nothing refers to. Remove the references first. This is a
    /// write, and cannot be staged.
    package func eraseEverywhere(_ digests: some Sequence<BlobDigest>) {
        let sorted = Set(digests).sorted()
        for start in stride(from: 0, to: sorted.count, by: Self.digestsPerErasure) {
            engine.append(.blobErasure, sorted[start...].prefix(Self.digestsPerErasure).flatMap(\.bytes), &reaction)
        }
    }

    /// The blobs that the fields of a document refer to.
    package func references(inDocument name: String) -> Set<BlobDigest> {
        var (found, bytes) = (Set<BlobDigest>(), 0)
        engine.kernel.documents.readFields(of: Array(name.utf8).span.bytes, inOrder: false) { _, value, _ in
            found.formUnion(BlobDigest.references(in: value))
            bytes += value.byteCount
        }
        engine.kernel.meter.charge(bytes: bytes)
        return found
    }
}

extension BlobView {
    /// Whether an owner has sent this node a write that refers to a blob, since `stamp` and in time to account for the
    /// blob's latest reference. False if the node has forgotten it.
    package func isReferrer(_ owner: Name, of digest: BlobDigest, since stamp: HybridTimestamp) -> Bool {
        engine.blobs.recentWrites.includes(owner, of: table[digest], since: stamp)
    }

    /// Whether this node has refused a result of an owner that refers to a blob, after it had applied the write `stamp`.
    package func hasRefusedResult(of owner: Name, with digest: BlobDigest, since stamp: HybridTimestamp) -> Bool {
        engine.blobs.recentWrites.hasRefusedResult(of: owner, with: digest, since: stamp)
    }
}
