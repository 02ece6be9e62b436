import CRDT
import Gossip
import JSON

/// Trying the writes of a request before any of them is written.
///
/// In a rehearsal, `put`, `create`, `post` and `publish` refuse what they would refuse, and later writes see the documents
/// as earlier ones leave them. Nothing goes into the log. Afterwards the documents are as they were. The copy of the
/// documents shares its memory with the original, so a rehearsal costs only what it changes.
///
/// A transaction is a rehearsal that stages its writes. Committing appends exactly those to the log. It runs no check again and
/// cannot throw, so a request that has passed is written whole, whatever its own writes do to the disk's backlog or the log.
extension Engine {
    /// A write of a transaction that has passed all checks.
    enum StagedWrite: Sendable {
        /// An encoded put, and the provisional stamp that `put` has returned.
        case put([UInt8], HybridTimestamp)
        case event(any EventDraft, [UInt8], UUID)
    }

    struct Rehearsal: Sendable {
        /// The documents and the metrics as they were before.
        let documents: DocumentMap
        let counters: Counters
        /// The bytes of log entries that would be written.
        var bytes = 0
        /// The ids that clients gave to new events.
        var events: Set<UUID> = []
        /// The patterns that new events touch.
        var patterns: Set<[UInt8]> = []
        /// The writes so far; nil unless this is a transaction.
        var staged: [StagedWrite]?
    }

    /// The most bytes of log entries that one request may write: what fits into a frame (`Cluster.maximumRequestBytes`)
    /// even if the first entry depends on every log that a vector can name.
    private static let maximumRequestBytes = Cluster.maximumRequestBytes - (2 << 20)
    /// What an entry takes besides its body, dependencies aside, and the members that a node adds to an event.
    private static let entryOverheadBytes = 512

    /// From now on writes are only tried.
    mutating func beginRehearsal() { rehearsal = Rehearsal(documents: documents, counters: counters) }

    /// Takes back what was tried.
    mutating func endRehearsal() {
        guard let tried = rehearsal.take() else { return }
        (documents, counters) = (tried.documents, tried.counters)
        // The first stamp of a rehearsal may have begun a log with a lead.
        documents.leads = cluster.log.leads
    }

    /// From now on writes are staged. Call `commitTransaction` to write them, or `endRehearsal` to discard them.
    mutating func beginTransaction() {
        beginRehearsal()
        rehearsal?.staged = []
    }

    /// Writes all that was staged. Returns the final stamp for each provisional stamp of a put.
    mutating func commitTransaction(_ reaction: inout Reaction) -> [HybridTimestamp: HybridTimestamp] {
        let staged = rehearsal?.staged ?? []
        // The counters stay, as they have counted these writes.
        let counted = counters
        endRehearsal()
        counters = counted
        var stamps: [HybridTimestamp: HybridTimestamp] = [:]
        for entry in staged {
            switch entry {
            case .put(let put, let provisional):
                scratch = put
                let stamp = nextStamp(now: reaction.now)
                _ = write(.put, time: stamp.time, &reaction)
                applyNewEntries(&reaction)
                stamps[provisional] = stamp
            case .event(let draft, let json, let id): commit(event: draft, json.span.bytes, id: id, &reaction)
            }
        }
        return stamps
    }

    /// Counts an entry that would be written. Refuses it if the request becomes too large.
    mutating func rehearse(entryBytes: Int) throws(NodeError) {
        rehearsal?.bytes += entryBytes + origin.count + Self.entryOverheadBytes
        guard let bytes = rehearsal?.bytes, bytes > Self.maximumRequestBytes else { return }
        throw NodeError(
            status: 413,
            message: "up to here the request would add \(bytes) bytes to the log, and it may add "
                + "\(Self.maximumRequestBytes); send this write and those behind it in another request")
    }

    /// Notes an event that would be written, and the id that its client gave it.
    mutating func rehearse(_ event: UUID?, bytes: Int) throws(NodeError) {
        if let event, rehearsal?.events.insert(event).inserted == false {
            throw .conflict("event \(event.text) stands in this request twice; give each event an id of its own")
        }
        try rehearse(entryBytes: bytes)
    }
}
