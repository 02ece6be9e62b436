import CRDT
import Gossip
import JSON

extension Kernel {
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
