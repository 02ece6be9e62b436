import CEpoll
import Glibc

/// A command's inputs other than its arguments. Tests replace them.
package struct ProcessEnvironment {
    /// The variables whose names begin with `HYPHA_`.
    package var environment: [String: String] = [:]
    package var hostName = "hypha"
    /// Returns the text of a file. The error does not name the file.
    package var readFile: (_ path: String) throws(Problem) -> String = { _ throws(Problem) in
        throw Problem("no such file")
    }

    package init() {}

    /// The real environment variables, host name and files of this process.
    package static var current: ProcessEnvironment {
        var found = ProcessEnvironment()
        found.environment = variables.filter { $0.key.hasPrefix("HYPHA_") }
        var name = [UInt8](repeating: 0, count: 65)  // HOST_NAME_MAX and its terminator
        if name.withUnsafeMutableBytes({ gethostname($0.baseAddress!, $0.count - 1) }) == 0, name[0] != 0 {
            found.hostName = String(decoding: name.prefix { $0 != 0 }, as: UTF8.self)
        }
        found.readFile = readSettings
        return found
    }

    /// All environment variables of this process.
    package static var variables: [String: String] {
        var (found, entry) = ([String: String](), environ)
        while let text = entry.pointee {
            let parts = String(cString: text).split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false)
            if parts.count == 2 { found[String(parts[0])] = String(parts[1]) }
            entry += 1
        }
        return found
    }

    /// Removes the variables from `/proc/PID/environ`, and denies other processes of the same user access to this
    /// process's memory (proc(5), ptrace(2)). `getenv` still finds them. Call it before any thread starts.
    package static func hideVariables() {
        _ = cepoll_prctl(PR_SET_DUMPABLE, 0)
        var entry = environ
        while let original = entry.pointee, let copy = strdup(original) {
            entry.pointee = copy
            memset(original, 0, strlen(copy))
            entry += 1
        }
    }

    /// Like `readFile`, with an error that names the file.
    package func text(of path: String) throws(Problem) -> String {
        do { return try readFile(path) } catch { throw Problem("cannot read \(path): \(error)") }
    }

    /// Reads a settings file of at most 1 MiB.
    private static func readSettings(_ path: String) throws(Problem) -> String {
        var bytes = try CLISupport.readFile(path, enough: 1 << 20 + 1)
        guard bytes.count <= 1 << 20 else { throw Problem("it is larger than 1 MiB") }
        // Editors on Windows begin a file with a byte order mark.
        if bytes.starts(with: [0xef, 0xbb, 0xbf]) { bytes.removeFirst(3) }
        guard let text = String(validating: bytes, as: UTF8.self) else { throw Problem("it is not UTF-8 text") }
        return text
    }
}
