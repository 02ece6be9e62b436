import CLISupport
import Engine
import Glibc

/// The file `files.list` of a backup. Each line has the path of a segment, snapshot or archive file, including those of
/// tenants, and the number of its intact records. The file `keyset` counts as one record.
///
/// Recovery alone cannot tell a truncated backup from a crash. Without the keys, it also cannot tell new damage from damage
/// that the node had repaired.
struct FileManifest {
    let path: String

    init(in directory: String) { path = "\(directory)/files.list" }

    func write(_ report: DataReport, _ keyset: KeysetFile) throws(Problem) {
        var lines = report.allFiles.filter { !$0.file.name.hasPrefix(BlobFolder.name) }.map {
            "\($0.path) \($0.file.records)\n"
        }
        if keyset.text != nil { lines.append("\(KeysetFile.name) 1\n") }
        let file = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw DirectoryPath.refusal("make", path, errno) }
        defer { close(file) }
        guard writeFile(Array(lines.joined().utf8), to: file), fsync(file) == 0 else {
            throw DirectoryPath.refusal("write", path, errno)
        }
    }

    /// Adds each difference to the report's damage. Does nothing if there is no manifest.
    func verify(_ report: inout DataReport, _ keyset: KeysetFile) throws(Problem) {
        guard let file = fopen(path, "re") else {
            if errno == ENOENT { return }
            throw DirectoryPath.refusal("open", path, errno)
        }
        defer { fclose(file) }
        var found = Dictionary(report.allFiles.map { ($0.path, $0.file.records) }) { $1 }
        if keyset.text != nil { found[KeysetFile.name] = 1 }
        var line = [CChar](repeating: 0, count: 512)
        while fgets(&line, 512, file) != nil {
            let text = String(decoding: line.prefix { $0 != 0 }.map { UInt8(truncatingIfNeeded: $0) }, as: UTF8.self)
            let words = text.split(whereSeparator: \.isWhitespace).map { String($0) }
            guard words.count == 2, let expected = Int(words[1]) else {
                throw Problem("\(path) is damaged; remove it to use the backup without this list")
            }
            guard let records = found[words[0]] else {
                report.damage.append("\(words[0]) is missing")
                continue
            }
            guard records != expected else { continue }
            let problem = "\(records) of its \(expected) records are intact"
            report.damage.append("\(words[0]) is damaged: \(problem)")
            if let at = report.files.firstIndex(where: { $0.name == words[0] && $0.problem == nil }) {
                report.files[at].problem = problem
            }
        }
        guard ferror(file) == 0 else { throw DirectoryPath.refusal("read", path, errno) }
    }
}
