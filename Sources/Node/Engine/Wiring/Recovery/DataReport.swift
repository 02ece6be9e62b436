import CRDT
import Gossip

/// A report on a data directory, for operators. Building it verifies every record of every file and changes nothing.
package struct DataReport: Sendable {
    package struct File: Sendable {
        /// The path inside the directory.
        package let name: String
        /// In bytes.
        package let size: UInt64
        /// The number of intact records, chunks in a file of the archive, or blobs in their folder.
        package var records = 0
        /// The number of log entries, or events in a file of the archive.
        package var entries = 0
        /// The damage and its location; nil if there is none.
        package var problem: String?
        /// A harmless finding, such as a torn tail that was never acknowledged.
        package var note: String?

        package init(name: String, size: UInt64, records: Int = 0, problem: String? = nil) {
            (self.name, self.size, self.records, self.problem) = (name, size, records, problem)
        }
    }

    package var files: [File] = []
    /// The log that the node writes; nil in an empty directory.
    package var replica: ReplicaID?
    /// How many times the node has started.
    package var epoch: UInt64 = 0
    package var cluster = ""
    /// Nil if the node belongs to no cluster yet.
    package var clusterID: ClusterID?
    /// The active cluster version.
    package var version = ClusterVersion.first
    /// Whether the node had not finished copying its cluster's data.
    package var isPartial = false
    /// The last sequence number of each log.
    package var logs: [(replica: ReplicaID, head: UInt64)] = []
    /// The number of stored SEMP events.
    package var events = 0
    /// The number of events in the archive. The newest may also be in the log.
    package var archivedEvents = 0
    /// The entries that are neither in the log nor accounted for by the archive.
    package var missingHistory = EntrySet()
    /// The blobs that the documents and events refer to.
    package var blobReferences: Set<BlobDigest> = []
    /// Those of documents and of the archive. The others may belong to events that the node has dropped from its memory,
    /// which the log's files do not show.
    package var requiredBlobs: Set<BlobDigest> = []
    package var documents = 0
    package var signals = 0
    /// One sentence for each damaged or missing part that recovery would find; empty if the data is intact.
    package var damage: [String] = []
    /// Whether some data could not be decrypted. Its checksums were verified, but the counts may be too low.
    package var lacksKey = false
    /// The part of `blobReferences` that has no file. The server fills it in, because only it reads those files.
    package var missingBlobs: Set<BlobDigest> = []
    /// The reports on the tenants' directories, by directory name. `DataReport.of` reads a single directory and leaves
    /// this empty.
    package var tenants: [(realm: String, report: DataReport)] = []

    /// Builds the report for a directory, which must not change meanwhile. Without the cluster's keys, encrypted
    /// records are only counted.
    package static func of(
        _ directory: inout some DataDirectory, _ secrets: Cluster.Secrets? = nil
    ) throws(StoreError) -> DataReport {
        var report = DataReport()
        for file in try directory.files() { report.files.append(try File(file, &directory)) }
        guard !report.files.isEmpty else { return report }
        let recovery = try Recovery.offline(&directory, secrets)
        (report.cluster, report.lacksKey) = (recovery.engine.kernel.settings.cluster, recovery.lacksKey)
        // The entry that has removed a reference may be unreadable.
        let blobs = report.lacksKey ? [] : recovery.engine.blobs.table.page(after: nil, limit: .max)
        let inEvents = recovery.engine.retained.blobs.countsInMemory
        report.blobReferences = Set(blobs.map(\.digest))
        report.requiredBlobs = Set(blobs.filter { Int($0.references) > inEvents[$0.digest, default: 0] }.map(\.digest))
        report.replica = recovery.node
        report.version = recovery.version.active ?? ClusterVersion.first
        (report.epoch, report.clusterID) = (recovery.epoch, recovery.clusterID)
        let log = recovery.engine.kernel.cluster.log
        report.logs = log.everKnown.entries.map { ($0.replica, $0.sequence) }
        report.events = recovery.engine.kernel.index.eventCount
        report.documents = recovery.engine.kernel.documents.count
        report.signals = recovery.engine.learning.signals.map.count
        (report.damage, report.isPartial) = (recovery.damage, recovery.isPartial)
        if !report.lacksKey { report.missingHistory = EntrySet(log.gaps(behind: VersionVector())) }
        // A segment is never rewritten, so it keeps the bytes of repaired damage and of torn commits.
        for (at, file) in report.files.enumerated() where report.damage.isEmpty {
            guard let problem = file.problem, DataFile(name: file.name)?.kind == .segment else { continue }
            report.files[at].problem = nil
            report.files[at].note = "repaired: \(problem), which the node no longer needs"
        }
        for (file, note) in recovery.notes {
            guard let at = report.files.firstIndex(where: { $0.name == file.name }) else { continue }
            report.files[at].note = note
            if file.kind == .segment { report.files[at].problem = nil }
        }
        return report
    }
}

extension DataReport.File {
    /// Verifies the checksums of a segment or snapshot.
    init(_ file: DataFile, _ directory: inout some DataDirectory) throws(StoreError) {
        self.init(name: file.name, size: try directory.size(of: file))
        var reader = RecordReader(file, size: size)
        if try reader.preamble(&directory) == .damaged { problem = "its header cannot be read" }
        while true {
            switch try reader.next(&directory) {
            case .end: return
            case .damage(let at, let bytes): problem = problem ?? "\(bytes) bytes at offset \(at) are corrupt"
            case .record(let kind, _):
                records += 1
                if kind == .entry || kind == .sealed { entries += 1 }
            }
            reader.release()
        }
    }
}
