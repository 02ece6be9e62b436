import CRDT
import Gossip

/// What a data directory holds, for people: every record of every file is read and checked, nothing is changed.
package struct DataReport: Sendable {
    /// What one file holds.
    package struct File: Sendable {
        /// Which one.
        package let file: DataFile
        /// Its length in bytes.
        package let size: UInt64
        /// Records that are whole.
        package var records = 0
        /// Entries of logs among them.
        package var entries = 0
        /// What is wrong with it, and where; nil for nothing.
        package var problem: String?
        /// What is worth knowing, but not wrong: a torn tail that was never acknowledged, for example.
        package var note: String?
    }

    /// All files, in order.
    package var files: [File] = []
    /// The log that the node writes; nil in an empty directory.
    package var replica: ReplicaID?
    /// How often it was started.
    package var epoch: UInt64 = 0
    /// The cluster's name.
    package var cluster = ""
    /// How far each log is there.
    package var logs: [(replica: ReplicaID, head: UInt64)] = []
    /// SEMP events held.
    package var events = 0
    /// Documents that exist.
    package var documents = 0
    /// Signals known.
    package var signals = 0
    /// In one sentence each, what a node started on this would find damaged or missing; empty if all is whole.
    package var damage: [String] = []
    /// The reports on the directories of tenants, by the directory's name. `of` reads one directory and leaves this empty.
    package var tenants: [(realm: String, report: DataReport)] = []

    /// Reads a directory that nobody else is changing, or a copy of one.
    /// Without keys, sealed messages are only counted.
    package static func of(
        _ directory: inout some DataDirectory, _ secrets: Cluster.Secrets? = nil
    ) throws(StoreError) -> DataReport {
        var report = DataReport()
        for file in try directory.files() { report.files.append(try look(at: file, &directory, &report.cluster)) }
        guard !report.files.isEmpty else { return report }
        let moment = Instant(microseconds: 0)
        var opening = Engine.Opening(freshReplica: ReplicaID(1))
        opening.acceptsLoss = true
        var settings = NodeSettings(
            name: "", replica: ReplicaID(1), advertise: Address(ipv4: 0, port: 0), cluster: report.cluster)
        settings.secrets = secrets
        var recovery = try Recovery(
            settings, Declarations(), &directory, opening, wallMs: 0, now: moment, dice: Dice(seed: (0, 0, 0, 0)))
        try recovery.read(&directory) { _, _ in }
        report.replica = recovery.node
        report.epoch = recovery.epoch
        let log = recovery.engine.cluster.log
        report.logs = log.everKnown.entries.map { ($0.replica, $0.sequence) }
        report.events = recovery.engine.index.eventCount
        report.documents = recovery.engine.documents.count
        report.signals = recovery.engine.signals.count
        report.damage = recovery.damage
        for (file, note) in recovery.notes {
            guard let at = report.files.firstIndex(where: { $0.file == file }) else { continue }
            report.files[at].note = note
            if file.kind == .segment { report.files[at].problem = nil }
        }
        return report
    }

    private static func look(
        at file: DataFile, _ directory: inout some DataDirectory, _ cluster: inout String
    ) throws(StoreError) -> File {
        var found = File(file: file, size: try directory.size(of: file))
        var reader = RecordReader(file, size: found.size)
        if try reader.preamble(&directory) == .damaged { found.problem = "its beginning cannot be read" }
        while true {
            switch try reader.next(&directory) {
            case .end: return found
            case .damage(let at, let bytes):
                found.problem = found.problem ?? "\(bytes) bytes from offset \(at) on are not what was written"
            case .record(let kind, let body):
                found.records += 1
                if kind == .entry || kind == .sealed { found.entries += 1 }
                guard kind == .head else { continue }
                let window = reader.window
                var cursor = ByteCursor(reader.place(body))
                if let head = try? SegmentHead(&cursor, window.span.bytes) { cluster = head.cluster }
            }
            reader.release()
        }
    }
}
