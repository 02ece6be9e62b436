import CRDT
import Glibc
import Transport

/// The data directory of a node or a local cluster that was given none.
///
/// It is below `$XDG_STATE_HOME/hypha`, and depends on the working folder, the gossip address and the number of nodes. So
/// the same command in the same folder finds its data again, and two projects never share any.
package struct StateDirectory {
    package let path: String

    /// - Parameter command: `serve` or `cluster`.
    package init(of command: String, gossip: String, nodes: Int) throws(Problem) {
        guard let current = getcwd(nil, 0) else {
            throw Problem("cannot find the working folder: \(systemMessage(errno)); name a directory with --data")
        }
        defer { free(current) }
        let folder = Array(UnsafeRawBufferPointer(start: current, count: strlen(current)))
        let name = String(decoding: (folder.split(separator: UInt8(ascii: "/")).last ?? []).prefix(64), as: UTF8.self)
        let digest = String(XXH64.hash(folder.span.bytes), radix: 16)
        path = "\(try Self.home())/hypha/\(name)-\(digest)/\(command)-\(gossip)-\(nodes)"
    }

    /// The XDG Base Directory Specification ignores a path that is empty or relative.
    private static func home() throws(Problem) -> String {
        let variables = ProcessEnvironment.variables
        if let state = variables["XDG_STATE_HOME"], state.hasPrefix("/") { return state }
        if let home = variables["HOME"], home.hasPrefix("/") { return "\(home)/.local/state" }
        throw Problem("neither XDG_STATE_HOME nor HOME is set; name a directory with --data, or add --memory")
    }

    /// Refuses the flags that contradict each other. `data` is empty without `--data`.
    package static func conflict(data: String, isInMemory: Bool, startsAfresh: Bool) -> String? {
        if isInMemory, !data.isEmpty { return "--memory and --data exclude each other; leave one of them out" }
        guard startsAfresh else { return nil }
        if isInMemory { return "--fresh deletes the default data directory, but this command uses none; leave it out" }
        return data.isEmpty ? nil : "--fresh deletes only the default data directory; delete \(data) yourself"
    }

    /// Deletes the directory, unless a node uses it or one inside it.
    package func delete() throws(Problem) {
        guard access(path, F_OK) == 0 else { return }
        try Self.visit(path) { path, isFolder throws(Problem) in
            guard isFolder, Self.isLocked(path) else { return }
            throw Problem("a running node uses \(path); stop it before you start afresh")
        }
        // An interrupted deletion must not leave a damaged directory under the name that nodes open.
        let doomed = "\(path).deleted-\(getpid())"
        guard rename(path, doomed) == 0 else { throw Problem("cannot delete \(path): \(systemMessage(errno))") }
        try Self.visit(doomed) { path, _ throws(Problem) in
            guard remove(path) == 0 else { throw Problem("cannot delete \(path): \(systemMessage(errno))") }
        }
    }

    /// A node locks its data directory for as long as it runs.
    private static func isLocked(_ folder: String) -> Bool {
        let descriptor = open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        defer { close(descriptor) }
        return flock(descriptor, LOCK_EX | LOCK_NB) != 0 && errno == EWOULDBLOCK
    }

    /// Calls `body` for each file of a tree, and for each folder after its contents. It follows no symbolic link.
    private static func visit(_ path: String, _ body: (String, _ isFolder: Bool) throws(Problem) -> Void)
        throws(Problem)
    {
        guard let folder = fdopendir(open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC)) else {
            return try body(path, false)
        }
        defer { closedir(folder) }
        while let entry = readdir(folder) {
            let start = UnsafeRawPointer(entry) + MemoryLayout<dirent>.offset(of: \.d_name)!
            let name = String(cString: start.assumingMemoryBound(to: CChar.self))
            if name != ".", name != ".." { try visit("\(path)/\(name)", body) }
        }
        try body(path, true)
    }
}
