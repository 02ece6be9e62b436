import Client
import Glibc
import Transport

/// One process that `hypha cluster` started: its pipes, the line that it has begun, and how it ended.
package struct ChildProcess {
    /// How a process ended.
    package enum End: Equatable {
        case exited(Int32)
        case signalled(Int32)

        /// From the status that `waitpid` gives: the low seven bits are a signal, the next byte is the exit code.
        package init(waitStatus: Int32) {
            let signal = waitStatus & 0x7f
            self = signal == 0 ? .exited(waitStatus >> 8 & 0xff) : .signalled(signal)
        }

        package var description: String {
            switch self {
            case .exited(let code): "ended with exit code \(code)"
            case .signalled(let signal):
                "was ended by signal \(signal) (\(String(cString: strsignal(signal)).lowercased()))"
            }
        }
    }

    package let name: String
    /// The child leads a process group of its own: Ctrl-C reaches only this program, which then ends the child.
    let pid: pid_t
    /// Standard output and standard error of the child, non-blocking; -1 after their end.
    package private(set) var output: Int32
    /// The other end of the child's standard input, a socket. It closes with this process, however that ends.
    private let lifeline: Int32
    package private(set) var end: End?
    private var lines = LineSplitter()

    /// Starts `executable` with these arguments, and without the `HYPHA_…` variables of this process: all settings of a
    /// child are on its command line. Only secrets go into `variables`.
    package init(name: String, executable: String, arguments: [String], variables given: [String: String] = [:])
        throws(Problem)
    {
        self.name = name
        let (inputRead, inputWrite) = try Self.makePair { socketpair(AF_UNIX, Int32(SOCK_STREAM.rawValue), 0, $0) }
        let (outputRead, outputWrite) = try Self.makePair { pipe($0) }
        defer {
            close(inputRead)
            close(outputWrite)
        }
        lifeline = inputWrite
        var actions = posix_spawn_file_actions_t()
        posix_spawn_file_actions_init(&actions)
        defer { posix_spawn_file_actions_destroy(&actions) }
        posix_spawn_file_actions_adddup2(&actions, inputRead, STDIN_FILENO)
        posix_spawn_file_actions_adddup2(&actions, outputWrite, STDOUT_FILENO)
        posix_spawn_file_actions_adddup2(&actions, outputWrite, STDERR_FILENO)

        var attributes = SpawnAttributes()

        var words: [UnsafeMutablePointer<CChar>?] = (["hypha"] + arguments).map { strdup($0) } + [nil]
        let added: [UnsafeMutablePointer<CChar>?] = given.map { strdup("\($0)=\($1)") }
        var variables = added
        var entry = environ
        while let text = entry.pointee {
            if strncmp(text, "HYPHA_", 6) != 0 { variables.append(text) }
            entry += 1
        }
        variables.append(nil)
        defer { for word in words + added { free(word) } }
        var started: pid_t = 0
        let code = posix_spawn(&started, executable, &actions, &attributes.value, &words, &variables)
        guard code == 0 else {
            close(inputWrite)
            close(outputRead)
            throw Problem("cannot start \(executable): \(systemMessage(code))")
        }
        _ = fcntl(outputRead, F_SETFL, O_NONBLOCK)
        pid = started
        output = outputRead
    }

    package var isRunning: Bool { end == nil }

    /// Reads the output of the child and gives whole lines to `handle`.
    package mutating func readLines(_ handle: (ArraySlice<UInt8>) -> Void) {
        guard output >= 0 else { return }
        var chunk = [UInt8](repeating: 0, count: 65_536)
        while true {
            let count = chunk.withUnsafeMutableBytes { read(output, $0.baseAddress, $0.count) }
            if count > 0 {
                lines.feed(chunk[..<count], handle)
            } else if count == 0 {
                lines.finish(handle)
                close(output)
                output = -1
                return
            } else if errno != EINTR {
                return
            }
        }
    }

    /// Notices the end of the child. True once, after it has ended.
    package mutating func reap() -> Bool {
        guard isRunning else { return false }
        var status: Int32 = 0
        guard waitpid(pid, &status, WNOHANG) == pid else { return false }
        end = End(waitStatus: status)
        close(lifeline)
        return true
    }

    package func signal(_ number: Int32) {
        if isRunning { kill(pid, number) }
    }

    /// Writes a line to the child's standard input. If the child is gone, or does not read, nothing happens.
    package func tell(_ line: String) {
        guard isRunning else { return }
        let bytes = Array("\(line)\n".utf8)
        _ = send(lifeline, bytes, bytes.count, Int32(MSG_NOSIGNAL | MSG_DONTWAIT))
    }

    private static func makePair(
        _ make: (UnsafeMutablePointer<Int32>) -> Int32
    ) throws(Problem) -> (read: Int32, write: Int32) {
        var ends: [Int32] = [-1, -1]
        guard make(&ends) == 0 else { throw Problem("cannot make a pipe: \(systemMessage(errno))") }
        for end in ends { _ = fcntl(end, F_SETFD, FD_CLOEXEC) }
        return (ends[0], ends[1])
    }
}

/// How programs are started: in a process group of their own, and with signals as usual. This program blocks them and reads them from a
/// descriptor.
struct SpawnAttributes: ~Copyable {
    var value = posix_spawnattr_t()

    init() {
        posix_spawnattr_init(&value)
        var none = sigset_t()
        sigemptyset(&none)
        posix_spawnattr_setsigmask(&value, &none)
        posix_spawnattr_setpgroup(&value, 0)
        posix_spawnattr_setflags(&value, Int16(POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETPGROUP))
    }

    deinit {
        var value = value
        posix_spawnattr_destroy(&value)
    }
}
