import CLISupport
import Glibc
import Transport

/// Identifies one version of a regular file.
struct FileVersion: Equatable, Sendable {
    /// The last change of its content or mode, in nanoseconds since the Unix epoch.
    let changedNs: Int
    let isExecutable: Bool
    private let size: Int, inode: UInt64

    init?(_ path: String) {
        var status = stat()
        guard stat(path, &status) == 0, status.st_mode & S_IFMT == S_IFREG else { return nil }
        changedNs = status.st_ctim.tv_sec &* 1_000_000_000 &+ status.st_ctim.tv_nsec
        (isExecutable, size, inode) = (status.st_mode & 0o111 != 0, Int(status.st_size), UInt64(status.st_ino))
    }
}

func fileNames(in path: String) throws(Problem) -> [String] {
    guard let directory = opendir(path) else { throw Problem("\(path): \(systemMessage(errno))") }
    defer { closedir(directory) }
    var names: [String] = []
    while let entry = readdir(directory) {
        names.append(
            withUnsafePointer(to: &entry.pointee.d_name) {
                $0.withMemoryRebound(to: CChar.self, capacity: 256) { String(cString: $0) }
            })
    }
    return names
}

/// Finds the files of `hypha run` that have changed.
struct AgentFolder {
    static let gatewayFile = "llm.json"

    let path: String
    private var known: [String: FileVersion] = [:]

    init(_ path: String) { self.path = path }

    /// The changes since the last call, by file name. Deleted files come first and have no version.
    mutating func changes() throws(Problem) -> [(file: String, version: FileVersion?)] {
        var found: [String: FileVersion] = [:]
        for name in try fileNames(in: path) {
            found[name] = FileVersion("\(path)/\(name)").flatMap {
                Self.isDeployed(name, isExecutable: $0.isExecutable) ? $0 : nil
            }
        }
        defer { known = found }
        let deleted = known.keys.filter { found[$0] == nil }.sorted()
        return (deleted + found.keys.filter { found[$0] != known[$0] }.sorted()).map { ($0, found[$0]) }
    }

    private static func isDeployed(_ name: String, isExecutable: Bool) -> Bool {
        if [".mcp.json", "mcp.json", gatewayFile].contains(name) { return true }
        guard ![".", "_", "test_"].contains(where: name.hasPrefix), name != "conftest.py", !name.hasSuffix("~") else {
            return false
        }
        return isExecutable || [".py", ".mcp.json", ".a2a.json", ".workflow.json"].contains(where: name.hasSuffix)
    }
}
