import CRDT
import Gossip
import JSON

/// Dry runs, which validate all writes of a request before any of them is written.
///
/// In a dry run, `put`, `create`, `post` and `publish` perform their usual checks, and later writes see the document
/// changes of earlier ones. Nothing is appended to the log, and the documents are restored afterwards. They are
/// copy-on-write, so the cost depends only on the changes.
///
/// A transaction is a dry run that stages its writes. Committing appends exactly those to the log. It repeats no check
/// and cannot throw, so a validated request is written completely, regardless of how its own writes affect the disk
/// backlog or the log.
extension Engine {
    /// A write of a transaction that has passed all checks.
    enum StagedWrite: Sendable {
        /// An encoded put, and the provisional stamp that `put` has returned.
        case put([UInt8], HybridTimestamp)
        case event(any EventDraft, [UInt8], UUID)
    }

    struct DryRun: Sendable {
        /// The documents and metrics to restore afterwards.
        let documents: DocumentMap
        let counters: Counters
        /// The bytes of log entries that would be written.
        var bytes = 0
        /// The ids that clients gave to new events.
        var events: Set<EventKey> = []
        /// The signal patterns that the new events update.
        var patterns: Set<[UInt8]> = []
        /// The writes so far; nil unless this is a transaction.
        var staged: [StagedWrite]?
    }

    /// The maximum size of one request's log entries. It leaves space in a frame (`Cluster.maximumRequestBytes`) for
    /// the largest possible dependency vector of the first entry.
    private static let maximumRequestBytes = Cluster.maximumRequestBytes - (2 << 20)
    /// An allowance for an entry's header, excluding dependencies, and for the fields that a node adds to an event.
    private static let entryOverheadBytes = 512

    mutating func beginDryRun() { dryRun = DryRun(documents: documents, counters: counters) }

    /// Ends a dry run and discards its changes.
    mutating func endDryRun() {
        guard let tried = dryRun.take() else { return }
        (documents, counters) = (tried.documents, tried.counters)
        // Refresh the documents' copy of each log's offset from wall time (`leads`). Issuing a timestamp during the dry
        // run may have started a new log, which the restored copy does not know.
        documents.leads = cluster.log.leads
    }

    /// Appends the staged writes. Returns the final stamp for each provisional stamp of a put.
    mutating func commitTransaction(_ reaction: inout Reaction) -> [HybridTimestamp: HybridTimestamp] {
        let staged = dryRun?.staged ?? []
        // Keep the counters, which already include these writes.
        let counted = counters
        endDryRun()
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
    mutating func countInDryRun(entryBytes: Int) throws(NodeError) {
        dryRun?.bytes += entryBytes + origin.count + Self.entryOverheadBytes
        guard let bytes = dryRun?.bytes, bytes > Self.maximumRequestBytes else { return }
        throw NodeError(
            .tooLarge,
            "this write would bring the request to \(bytes) bytes of log entries, and the limit is "
                + "\(Self.maximumRequestBytes); send it and the following writes in another request")
    }

    /// Counts an event that would be written. Throws if the client has used its id twice in this request.
    mutating func countInDryRun(_ event: EventKey?, bytes: Int) throws(NodeError) {
        if let event, dryRun?.events.insert(event).inserted == false {
            throw .conflict("event \(event.id.text) appears twice in this request; give each event a unique id")
        }
        try countInDryRun(entryBytes: bytes)
    }
}
