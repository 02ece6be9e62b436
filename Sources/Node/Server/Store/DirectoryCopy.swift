import CLISupport
import Engine
import Glibc
import Gossip
import NodeCore

/// Copies data directories, to back them up and to restore them.
enum DirectoryCopy {
    private static let chunk = 1 << 20
    private static let archivePasses = 100

    struct Options {
        var keyFile = ""
        var requiresBlobs = false
        /// Move the target's contents aside.
        var replaces = false
        /// Leave out the data that the keys cannot decrypt.
        var discardsUnreadable = false
    }

    /// Copies the current data files of `source` and its tenants to `target`, syncs them, and verifies the copy. The
    /// copy is removed if this fails, or if it is damaged and `acceptsLoss` is false. A backup omits erased data.
    static func make(
        of source: String, at target: String, as purpose: LockMark.State, acceptsLoss: Bool,
        _ options: Options = Options()
    ) throws(Problem) -> DataReport {
        // Each step removes one path that the copy has created.
        var undo: [() -> Void] = []
        do {
            try checkSource(source)
            let sourceKeys = KeyStore(directory: source)
            let (secrets, nodeKeys, givesKeyset) = try sourceKeys.offlineKeys(keyFile: options.keyFile)
            let keyset = try KeysetFile(in: source)
            if !options.keyFile.isEmpty, !options.discardsUnreadable {
                try keyset.requireKey(in: nodeKeys, trustsKeys: acceptsLoss && givesKeyset)
            }
            let destination = try CopyTarget(target)
            undo.append(destination.undo)
            guard try options.replaces || destination.contents().isEmpty else {
                let flag = purpose == .backup ? "" : ", or move its contents aside with --replace"
                throw Problem("\(target) is not empty; name a directory that is new or empty\(flag)")
            }
            let origin = try destination.setAside(following: source)
            var report = try copyFiles(of: origin, to: target, as: purpose, secrets, options, undo: &undo)
            var copies = [target]
            let realms = try TenantDirectories.realms(in: origin)
            if !realms.isEmpty { undo.append { rmdir("\(target)/\(TenantDirectories.name)") } }
            for realm in realms {
                let to = TenantDirectories.path(of: realm, in: target)
                let tenant = try copyFiles(
                    of: TenantDirectories.path(of: realm, in: origin), to: to, as: purpose,
                    TenantDirectories.secrets(of: realm, from: secrets), options, undo: &undo)
                report.tenants.append((realm: realm, report: tenant))
                copies.append(to)
            }
            let keys = KeyStore(directory: target)
            undo.append { for name in [KeyFile.name, KeysetFile.name] { unlink("\(target)/\(name)") } }
            if !options.discardsUnreadable || !keyset.isLocked(for: secrets) { try keys.copyKeyset(from: origin) }
            if purpose != .backup, let nodeKeys { try keys.save(nodeKeys) }
            let copiedKeyset = try KeysetFile(in: target)
            copiedKeyset.verify(&report, secrets)
            try FileManifest(in: origin).verify(&report, copiedKeyset)
            if !report.isComplete, !acceptsLoss { throw refusal(report, source, target, purpose, options) }
            if options.requiresBlobs { try report.requireBlobs(of: source) }
            if purpose == .backup {
                undo.append { unlink(FileManifest(in: target).path) }
                try FileManifest(in: target).write(report, copiedKeyset)
            } else {
                if report.needsKey, !options.keyFile.isEmpty, !options.discardsUnreadable {
                    throw StoreError.missingKey
                }
                try destination.adoptOwner()
            }
            // The node's own directory is marked last: until then, the whole copy counts as unfinished.
            for path in copies.reversed() {
                let directory = try DirectoryPath.open(path)
                defer { close(directory) }
                try DirectoryLock.mark(directory, path, purpose, format: report.version)
            }
            if let folder = destination.aside?.folder {
                printOutput("moved the earlier contents, with any file `keys`, to \(folder)\n")
            }
            return report
        } catch {
            for step in undo.reversed() { step() }
            throw Problem("\(error)")
        }
    }

    /// Throws unless this is a data directory, or a finished copy of one.
    static func checkSource(_ source: String) throws(Problem) {
        let directory = try DirectoryPath.open(source)
        defer { close(directory) }
        if DirectoryLock.state(directory) == .copying {
            throw Problem("the copy into \(source) was never finished; create a new backup")
        }
        guard try DirectoryPath.names(directory, source).contains(where: { DataFile(name: $0) != nil }) else {
            throw Problem("\(source) is not a data directory")
        }
    }

    /// Copies the data files, archive and blobs of one directory, and reports on the copy. It stays marked as unfinished.
    private static func copyFiles(
        of source: String, to target: String, as purpose: LockMark.State, _ secrets: Cluster.Secrets?,
        _ options: Options, undo: inout [() -> Void]
    ) throws -> DataReport {
        let from = try DirectoryPath.open(source)
        defer { close(from) }
        if access(target, F_OK) != 0 { undo.append { rmdir(target) } }
        try DirectoryPath.make(target)
        let to = try DirectoryPath.open(target)
        defer { close(to) }
        // If this process dies half-way, the copy must not look complete.
        undo.append { unlink("\(target)/\(DirectoryLock.name)") }
        try DirectoryLock.mark(to, target, .copying)
        undo.append { BlobFolder.inData(target).remove() }
        var blobs = BlobCopy(from: source, to: target)
        try blobs.catchUp()
        try blobs.holdNewFiles()
        var reader = try DirectoryReader(from, path: source)
        try blobs.holdNewFiles()
        try blobs.copyNewFiles()
        // A backup has no keys, and is redacted already.
        var redaction =
            purpose == .backup && DirectoryLock.state(from) != .backup
            ? try Redaction(of: &reader, Router.standard.declarations, secrets) : nil
        for file in try reader.files() {
            undo.append { unlink("\(target)/\(file.name)") }
            try create(file, in: to, target) { append in
                if redaction != nil {
                    try redaction?.copy(file, of: &reader, write: append)
                } else if options.discardsUnreadable {
                    try file.copyReadable(from: &reader, secrets, to: append)
                } else {
                    for offset in stride(from: 0, to: try reader.size(of: file), by: chunk) {
                        try append(reader.read(file, from: offset, count: chunk))
                    }
                }
            }
        }
        try blobs.copyNewFiles()
        // The archive is copied last. A node archives an event before it evicts it, so the archive now has every event
        // that had left the files above.
        var archive = ArchiveDirectory(parent: target)
        undo.append { [archive] in
            for file in (try? archive.list()) ?? [] { archive.remove(file.number) }
            rmdir("\(target)/\(ArchiveDirectory.name)")
        }
        try copyArchive(ArchiveDirectory(parent: source, isReadOnly: true), to: archive)
        if options.discardsUnreadable { try archive.discardUnreadable(secrets) }
        var copied = try DirectoryReader(to, path: target)
        var report = try DataReport.of(&copied, secrets)
        if let redaction {
            // Rewriting a damaged segment would hide the damage.
            var original = report
            try original.addArchive(&archive, secrets)
            guard original.isComplete else { return original }
            try redaction.apply(to: &archive)
        }
        try report.addArchive(&archive, secrets)
        // Only a redacted copy was certainly read with the keys, without which some references are hidden.
        if redaction != nil { try blobs.keep(only: report.blobReferences) }
        try blobs.sync()
        try report.addBlobs(in: target, promised: BlobManifest(in: source).read(), secrets)
        undo.append { unlink(BlobManifest(in: target).path) }
        if purpose == .backup { try BlobManifest(in: target).write(blobs.copied) }
        return report
    }

    /// Copies the segments that an archive has at one point in time.
    ///
    /// A running node may replace segments meanwhile. It writes the new file before it removes the old ones, so the next
    /// listing has their events. Each pass copies only new files, and the first pass that misses none is the last.
    private static func copyArchive(_ source: ArchiveDirectory, to target: ArchiveDirectory) throws {
        var copied: Set<UInt64> = []
        for _ in 0..<archivePasses {
            // Listing a directory is not atomic, and could miss both a segment and its replacement.
            let files = try source.list()
            let listed = Set(files.map { $0.number })
            guard listed == Set(try source.list().map { $0.number }) else { continue }
            for (number, size) in files.sorted(by: { $0.number < $1.number }) where !copied.contains(number) {
                let bytes = try source.read(number, from: 0, count: size)
                guard bytes.count == size else { continue }
                try target.write(number, bytes)
                copied.insert(number)
            }
            guard listed.isSubset(of: copied) else { continue }
            for number in copied.subtracting(listed) { target.remove(number) }
            return
        }
        throw Problem("\(source.parent)/\(ArchiveDirectory.name) changes faster than it can be copied; try again later")
    }

    private static func refusal(
        _ report: DataReport, _ source: String, _ target: String, _ purpose: LockMark.State, _ options: Options
    ) -> Problem {
        let inFiles = report.allFiles.compactMap { path, file in file.problem.map { "\(path): \($0)" } }
        let damage = (report.allDamage.isEmpty ? inFiles : report.allDamage).map { "\n  \($0)" }.joined()
        let whole = "\(source) is damaged, so its copy would be too:" + damage
        guard purpose != .backup else {
            return Problem(
                whole
                    + "\nback up another node, or repair this one: a node repairs its log and snapshots when it starts, "
                    + "and history and blobs while it runs")
        }
        var words = [programName, "data", "restore", "--accept-loss"]
        if purpose == .found || purpose == .foundPaused { words.append("--new-cluster") }
        if purpose == .found { words.append("--resume") }
        if options.replaces { words.append("--replace") }
        if !options.keyFile.isEmpty { words += ["--key-file", shellQuoted(options.keyFile)] }
        words += [shellQuoted(source), shellQuoted(target)]
        return Problem(
            whole + "\nuse another backup, or restore the intact part with\n  " + words.joined(separator: " "))
    }

    /// Creates and syncs a file with the bytes that `fill` appends.
    private static func create(
        _ file: DataFile, in to: Int32, _ target: String, fill: (_ append: ([UInt8]) throws -> Void) throws -> Void
    ) throws {
        let path = "\(target)/\(file.name)"
        let descriptor = openat(to, file.name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard descriptor >= 0 else { throw DirectoryPath.refusal("make", path, errno) }
        defer { close(descriptor) }
        var offset: UInt64 = 0
        func append(_ bytes: [UInt8]) throws {
            // Keep the copy sparse. Space that a node has preallocated is all zeros, and so is a hole.
            if bytes.allSatisfy({ $0 == 0 }) {
                guard lseek(descriptor, off_t(bytes.count), SEEK_CUR) >= 0 else {
                    throw DirectoryPath.refusal("write", path, errno)
                }
            } else if !writeFile(bytes, to: descriptor) {
                throw DirectoryPath.refusal("write", path, errno)
            }
            offset += UInt64(bytes.count)
        }
        try fill(append)
        guard ftruncate(descriptor, off_t(offset)) == 0 else { throw DirectoryPath.refusal("write", path, errno) }
        guard fsync(descriptor) == 0 else { throw DirectoryPath.refusal("sync", path, errno) }
    }
}
