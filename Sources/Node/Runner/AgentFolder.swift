import CLISupport
import Glibc
import Transport

/// The files of `hypha run`, and what has changed since they were looked at last.
struct AgentFolder {
    enum Entry: Equatable {
        case agent(AgentProgram)
        case workflow(name: String, definition: [UInt8])
        case problem(String)
        case removed
    }

    /// Tells one version of a file from another.
    private struct Version: Equatable {
        let seconds: Int
        let nanoseconds: Int
        let size: Int
        let inode: UInt64
        let mode: UInt32
    }

    let path: String
    private var known: [String: Version] = [:]

    init(_ path: String) { self.path = path.hasSuffix("/") && path.count > 1 ? String(path.dropLast()) : path }

    /// Returns the files that have changed. Files whose names begin with a dot or an underscore are no agents.
    mutating func look() throws(Problem) -> [(file: String, entry: Entry)] {
        guard let directory = opendir(path) else { throw Problem("\(path): \(systemMessage(errno))") }
        defer { closedir(directory) }
        var found: [String: Version] = [:]
        while let entry = readdir(directory) {
            let name = withUnsafePointer(to: &entry.pointee.d_name) {
                $0.withMemoryRebound(to: CChar.self, capacity: 256) { String(cString: $0) }
            }
            var status = stat()
            guard name.first != ".", name.first != "_", stat("\(path)/\(name)", &status) == 0,
                status.st_mode & S_IFMT == S_IFREG, Self.isAgent(name, mode: status.st_mode)
            else { continue }
            found[name] = Version(
                seconds: status.st_mtim.tv_sec, nanoseconds: status.st_mtim.tv_nsec, size: Int(status.st_size),
                inode: UInt64(status.st_ino), mode: status.st_mode)
        }
        var changes = known.keys.sorted().filter { found[$0] == nil }.map { (file: $0, entry: Entry.removed) }
        for (name, version) in found.sorted(by: { $0.key < $1.key }) where known[name] != version {
            changes.append((name, read(name, isExecutable: version.mode & 0o111 != 0)))
        }
        known = found
        return changes
    }

    private static let descriptions = [".mcp.json", ".a2a.json", ".workflow.json"]

    private static func isAgent(_ name: String, mode: UInt32) -> Bool {
        mode & 0o111 != 0 || name.hasSuffix(".py") || descriptions.contains { name.hasSuffix($0) }
    }

    private func read(_ file: String, isExecutable: Bool) -> Entry {
        let path = "\(path)/\(file)"
        let name = String(file.prefix { $0 != "." })
        do throws(Problem) {
            // Programs may be larger, and only their first lines matter.
            let bytes = try readFile(path, enough: 1 << 20)
            if let type = Self.descriptions.first(where: { file.hasSuffix($0) }) {
                if type == ".workflow.json" { return .workflow(name: name, definition: bytes) }
                return .agent(
                    try AgentProgram(file: path, named: name, type: String(type.dropFirst().prefix(3)), bytes))
            }
            return .agent(try AgentProgram(program: path, named: name, bytes, isExecutable: isExecutable))
        } catch {
            return .problem("\(path): \(error)")
        }
    }
}
