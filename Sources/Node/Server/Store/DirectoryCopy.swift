import Client
import Engine
import Glibc
import Gossip

/// Copies data directories, to back them up and to restore them.
enum DirectoryCopy {
    private static let chunk = 1 << 20

    /// Copies the data files that `source` and its tenants hold at this moment to `target`, syncs them, and reads them
    /// again. Nothing is left of a copy that failed, or that is damaged although `acceptsLoss` is false.
    static func make(
        of source: String, at target: String, as purpose: LockMark.State, acceptsLoss: Bool
    ) throws(Problem) -> DataReport {
        var made: [Made] = []
        do throws(Problem) {
            let secrets = KeyStore(directory: source).secrets
            var report = try copyFiles(of: source, to: target, secrets, noting: &made)
            var copies = [target]
            let realms = try TenantDirectories.realms(in: source)
            if !realms.isEmpty { made.append(.directory("\(target)/\(TenantDirectories.name)")) }
            for realm in realms {
                let to = TenantDirectories.path(of: realm, in: target)
                let tenant = try copyFiles(
                    of: TenantDirectories.path(of: realm, in: source), to: to,
                    TenantDirectories.secrets(of: realm, from: secrets), noting: &made)
                report.tenants.append((realm: realm, report: tenant))
                copies.append(to)
            }
            if !report.isWhole, !acceptsLoss { throw refusal(report, source, target, purpose) }
            // The node's own directory is marked last: until then, the whole copy counts as unfinished.
            for path in copies.reversed() {
                let directory = try DirectoryPath.open(path)
                defer { close(directory) }
                try DirectoryLock.mark(directory, path, purpose)
            }
            return report
        } catch {
            for item in made.reversed() {
                switch item {
                case .file(let path): unlink(path)
                case .directory(let path): rmdir(path)
                }
            }
            throw error
        }
    }

    /// A path that a copy has created, and that is removed if the copy fails.
    private enum Made {
        case file(String)
        case directory(String)
    }

    /// Copies the data files of one directory, and reports on the copy. It stays marked as unfinished.
    private static func copyFiles(
        of source: String, to target: String, _ secrets: Cluster.Secrets?, noting made: inout [Made]
    ) throws(Problem) -> DataReport {
        let from = try DirectoryPath.open(source)
        defer { close(from) }
        if DirectoryLock.state(from) == .copying {
            throw Problem("the copy into \(source) was never finished; take another one")
        }
        let reader = try refusing { () throws(StoreError) in try DirectoryReader(from, path: source) }
        let files = try refusing { () throws(StoreError) in try reader.files() }
        guard !files.isEmpty else { throw Problem("\(source) holds no data of a node") }

        if access(target, F_OK) != 0 { made.append(.directory(target)) }
        try DirectoryPath.make(target)
        let to = try DirectoryPath.open(target)
        defer { close(to) }
        guard try DirectoryPath.names(to, target).isEmpty else {
            throw Problem("\(target) is not empty; name a directory that is new or empty")
        }
        // If this process dies half-way, the copy must not look complete.
        made.append(.file("\(target)/\(DirectoryLock.name)"))
        try DirectoryLock.mark(to, target, .copying)
        for file in files {
            made.append(.file("\(target)/\(file.name)"))
            try copy(file, of: reader, to, target)
        }
        return try refusing { () throws(StoreError) in
            var copied = try DirectoryReader(to, path: target)
            return try DataReport.of(&copied, secrets)
        }
    }

    private static func refusal(
        _ report: DataReport, _ source: String, _ target: String, _ purpose: LockMark.State
    ) -> Problem {
        var damage = ""
        for (path, file) in report.allFiles {
            if let problem = file.problem { damage += "\n  \(path): \(problem)" }
        }
        if damage.isEmpty { damage = report.allDamage.map { "\n  \($0)" }.joined() }
        let whole = "\(source) is damaged, and so would be its copy:" + damage
        guard purpose == .renew else { return Problem(whole) }
        return Problem(
            whole + "\nrestore what is left of it with\n  \(programName) data restore --accept-loss "
                + "\(shellQuoted(source)) \(shellQuoted(target))")
    }

    private static func copy(
        _ file: DataFile, of reader: DirectoryReader, _ to: Int32, _ target: String
    ) throws(Problem) {
        let path = "\(target)/\(file.name)"
        let descriptor = openat(to, file.name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard descriptor >= 0 else { throw DirectoryPath.refusal("make", path, errno) }
        defer { close(descriptor) }
        let size = try refusing { () throws(StoreError) in try reader.size(of: file) }
        var offset: UInt64 = 0
        while offset < size {
            let bytes = try refusing { () throws(StoreError) in
                try reader.read(file, from: offset, count: chunk)
            }
            if bytes.isEmpty { break }
            // The space that a node reserves after its log is zeros. A hole in the copy also reads as zeros.
            if bytes.allSatisfy({ $0 == 0 }) {
                guard lseek(descriptor, off_t(bytes.count), SEEK_CUR) >= 0 else {
                    throw DirectoryPath.refusal("write", path, errno)
                }
            } else if !writeFile(bytes, to: descriptor) {
                throw DirectoryPath.refusal("write", path, errno)
            }
            offset += UInt64(bytes.count)
        }
        guard ftruncate(descriptor, off_t(offset)) == 0 else { throw DirectoryPath.refusal("write", path, errno) }
        guard fsync(descriptor) == 0 else { throw DirectoryPath.refusal("sync", path, errno) }
    }

    private static func refusing<Value>(_ work: () throws(StoreError) -> Value) throws(Problem) -> Value {
        do throws(StoreError) {
            return try work()
        } catch {
            throw Problem(error.message)
        }
    }
}
