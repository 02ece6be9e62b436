import CLISupport
import CRDT
import Commands
import Engine
import Glibc
import Gossip
import JSON

extension DataReport {
    /// Reads a data directory and those of its tenants without locking them. Also returns the state in its lock file.
    static func read(_ path: String, keyFile: String) throws -> (DataReport, LockMark.State?) {
        let secrets = try KeyStore(directory: path).secretsForReading(keyFile: keyFile)
        var (report, purpose) = try readOne(path, secrets)
        for realm in try TenantDirectories.realms(in: path) {
            let keys = TenantDirectories.secrets(of: realm, from: secrets)
            let (tenant, _) = try readOne(TenantDirectories.path(of: realm, in: path), keys)
            report.tenants.append((realm: realm, report: tenant))
        }
        let keyset = try KeysetFile(in: path)
        try FileManifest(in: path).verify(&report, keyset)
        keyset.verify(&report, secrets)
        do { _ = try KeyStore(directory: path).replacedFiles() } catch { report.damage.append("\(error)") }
        report.warnOfMissingBlobs(in: path)
        return (report, purpose)
    }

    private static func readOne(_ path: String, _ secrets: Cluster.Secrets?) throws -> (DataReport, LockMark.State?) {
        let directory = try DirectoryPath.open(path)
        defer { close(directory) }
        var reader = try DirectoryReader(directory, path: path)
        guard !(try reader.files()).isEmpty else { throw Problem("\(path) is not a data directory") }
        var report = try DataReport.of(&reader, secrets)
        var archive = ArchiveDirectory(parent: path, isReadOnly: true)
        try report.addArchive(&archive, secrets)
        try report.addBlobs(in: path, promised: BlobManifest(in: path).read(), secrets)
        if !report.missingHistory.isEmpty, access(path + "/history", F_OK) == 0 {
            printError(
                "warning: \(path)/history lacks \(report.missingHistory.count) old entries; a file was removed, or the node has not copied them from a peer"
            )
        }
        return (report, DirectoryLock.state(directory))
    }

    /// The files of the node and of its tenants, with their paths inside the data directory.
    var allFiles: [(path: String, file: DataReport.File)] {
        files.map { ($0.name, $0) }
            + tenants.flatMap { realm, report in
                report.files.map { ("\(TenantDirectories.name)/\(realm)/\($0.name)", $0) }
            }
    }

    /// The damage in the directories of the node and of its tenants.
    var allDamage: [String] {
        damage + tenants.flatMap { realm, report in report.damage.map { "\(TenantDirectories.name)/\(realm): \($0)" } }
    }

    /// Whether all files are present and intact.
    var isComplete: Bool { allDamage.isEmpty && allFiles.allSatisfy { $0.file.problem == nil } }

    /// Whether the node or a tenant has data that could not be decrypted.
    var needsKey: Bool { lacksKey || tenants.contains(where: \.report.lacksKey) }

    /// A line for the output of a command that has worked without a key; otherwise empty.
    var keyNote: String { needsKey ? "note: \(StoreError.missingKey)\n" : "" }

    /// A summary such as `2 files, 4096 bytes, 7 entries, including 1 tenant`.
    var size: String {
        let all = allFiles
        let bytes = all.reduce(UInt64(0)) { $0 + $1.file.size }
        let entries = all.reduce(0) { $0 + $1.file.entries }
        let text = "\(all.count) file\(all.count == 1 ? "" : "s"), \(bytes) bytes, \(entries) entries"
        return tenants.isEmpty ? text : "\(text), including \(tenants.count) tenant\(tenants.count == 1 ? "" : "s")"
    }
}

/// The output of `hypha data check`.
func checkText(_ report: DataReport, directory: String) -> String {
    var table = Table(["FILE", "BYTES", "RECORDS", "ENTRIES", "STATE"], rightAligned: [1, 2, 3])
    for (path, file) in report.allFiles {
        let state = file.problem.map { "damaged: \($0)" } ?? file.note ?? "intact"
        table.add([path, "\(file.size)", "\(file.records)", "\(file.entries)", state])
    }
    if report.isComplete { return table.text + "\(printable(directory)) is intact: \(report.size)\n" }
    let damage = report.allDamage.map { "  \(printable($0))\n" }.joined()
    return table.text + "\(printable(directory)) is damaged:\n\(damage)"
}

/// The output of `hypha data show`.
func showText(_ report: DataReport, _ purpose: LockMark.State?) -> String {
    let meaning =
        switch purpose {
        case .live: "a node's directory"
        case .renew: "a restored directory: the next start takes a new id"
        case .found: "a restored directory: the next start founds a new cluster"
        case .foundPaused: "a restored directory: the next start founds a new cluster, and pauses its work"
        case .backup: "a backup"
        case .copying: "a copy that was never finished"
        case nil: "unknown: its lock file is missing or damaged"
        }
    let rows: [(String, String)] = [
        ("cluster", report.cluster), ("cluster id", report.clusterID?.description ?? "none yet"),
        ("replica", report.replica.map { "\($0)" } ?? "none yet"),
        ("epoch", "\(report.epoch)"), ("version", "\(report.version)"), ("purpose", meaning),
        ("events", "\(report.events)"),
        ("archived", "\(report.archivedEvents)"), ("documents", "\(report.documents)"),
        ("signals", "\(report.signals)"), ("files", report.size),
        ("state", report.isComplete ? "intact" : "damaged; see hypha data check"),
    ]
    var table = Table(["LOG", "HEAD"], rightAligned: [1])
    for log in report.logs {
        table.add(["\(log.replica)" + (log.replica == report.replica ? " *" : ""), "\(log.head)"])
    }
    let text = rows.map { "\(padded($0.0, 9))  \(printable($0.1))\n" }.joined() + table.text
    guard !report.tenants.isEmpty else { return text }
    var tenants = Table(["TENANT", "EVENTS", "DOCUMENTS", "STATE", "ARCHIVED"], rightAligned: [1, 2, 4])
    for (realm, tenant) in report.tenants {
        let state = tenant.isComplete ? "intact" : "damaged"
        tenants.add([realm, "\(tenant.events)", "\(tenant.documents)", state, "\(tenant.archivedEvents)"])
    }
    return text + tenants.text
}

/// The output of `hypha data show --json`.
func showJSON(_ report: DataReport, _ purpose: LockMark.State?) -> JSONValue {
    func number(_ value: some BinaryInteger) -> JSONValue { .number("\(value)") }
    let files = report.files.map { file in
        JSONValue.members([
            "name": .string(file.name), "bytes": number(file.size), "records": number(file.records),
            "entries": number(file.entries), "problem": .optional(file.problem), "note": .optional(file.note),
        ])
    }
    return [
        "cluster": .string(report.cluster), "cluster_id": .optional(report.clusterID?.description),
        "replica": .optional(report.replica.map { "\($0)" }),
        "cluster_version": number(report.version),
        "epoch": number(report.epoch), "purpose": .optional(purpose?.rawValue), "events": number(report.events),
        "archived": number(report.archivedEvents), "documents": number(report.documents),
        "signals": number(report.signals),
        "logs": .object(report.logs.map { ("\($0.replica)", number($0.head)) }), "files": .array(files),
        "damage": .texts(report.allDamage), "lacks_key": .bool(report.needsKey),
        "tenants": .object(report.tenants.map { ($0.realm, showJSON($0.report, purpose)) }),
    ]
}
