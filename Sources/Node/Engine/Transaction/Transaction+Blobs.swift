import CRDT
import Gossip
import JSON

extension Transaction {
    /// Up to `count` referrers of a blob after a position, whatever the caller may read. `next` is set if the search of
    /// the events has stopped early. It scans all documents, and throws to wait for the archive.
    package func referrers(of digest: BlobDigest, after start: BlobReferrer.Position?, count: Int) throws(NodeError)
        -> (found: [BlobReferrer], next: BlobReferrer.Position?)
    {
        let fields =
            start?.stamp == nil
            ? engine.blobs.fields(referringTo: digest, after: start, count: count, engine.kernel) : []
        guard fields.count < count else { return (fields, nil) }
        let query = ArchiveQuery(.blob(digest), before: start?.stamp, most: count - fields.count)
        let page = try archived(query).merged(with: engine.retained.memoryPage(query, engine.kernel), for: query)
        let found = fields + page.events.map { BlobReferrer($0) }
        return (found, found.count < count ? page.next.map { BlobReferrer.Position(stamp: $0) } : nil)
    }
}

extension Transaction {
    /// Charges the blobs of the events that `work` publishes to `keeper` instead of the caller.
    package mutating func chargingBlobs<Result>(
        to keeper: Owner, _ work: (inout Transaction) throws -> Result
    ) throws(NodeError) -> Result {
        let before = exchange(&engine.kernel.currentRequest.blobKeeper, with: keeper)
        defer { engine.kernel.currentRequest.blobKeeper = before }
        do { return try work(&self) } catch { throw NodeError(error) }
    }

    /// The owner that is charged for the blobs of an event that this node holds.
    package func blobKeeper(of event: FoundEvent) -> Owner {
        switch event.source {
        case .memory(let position):
            engine.kernel.holds(position) ? engine.kernel.cluster.log.owner(at: position) : .operator
        case .archive(let archived): Owner(writer: archived.writer)
        }
    }
}
