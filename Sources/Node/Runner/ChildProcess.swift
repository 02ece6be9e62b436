import CEpoll
import CLISupport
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
        do throws(Problem) {
            pid = try spawn(
                executable, ["hypha"] + arguments, variables: given, streams: [inputRead, outputWrite, outputWrite])
        } catch {
            close(inputWrite)
            close(outputRead)
            throw error
        }
        _ = fcntl(outputRead, F_SETFL, O_NONBLOCK)
        output = outputRead
    }

    package var isRunning: Bool { end == nil }

    /// Reads the output of the child and gives whole lines to `handle`.
    package mutating func readLines(_ handle: (ArraySlice<UInt8>) -> Void) {
        guard output >= 0, !Pipes.read(output, { lines.feed($0, handle) }) else { return }
        lines.finish(handle)
        close(output)
        output = -1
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

/// Starts a program in a process group of its own, with no signals blocked. It inherits the variables of this process,
/// except for `HYPHA_…` and those in `variables`. `streams` become its standard input, output and error.
func spawn(
    _ executable: String, _ arguments: [String], in directory: String? = nil, variables: [String: String],
    streams: [Int32]
) throws(Problem) -> pid_t {
    var actions = posix_spawn_file_actions_t()
    posix_spawn_file_actions_init(&actions)
    defer { posix_spawn_file_actions_destroy(&actions) }
    for (number, stream) in streams.enumerated() { posix_spawn_file_actions_adddup2(&actions, stream, Int32(number)) }
    if let directory { posix_spawn_file_actions_addchdir_np(&actions, directory) }

    var (attributes, none) = (posix_spawnattr_t(), sigset_t())
    posix_spawnattr_init(&attributes)
    defer { posix_spawnattr_destroy(&attributes) }
    sigemptyset(&none)
    posix_spawnattr_setsigmask(&attributes, &none)
    posix_spawnattr_setpgroup(&attributes, 0)
    posix_spawnattr_setflags(&attributes, Int16(POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETPGROUP))

    var words: [UnsafeMutablePointer<CChar>?] = arguments.map { strdup($0) } + [nil]
    var environment: [UnsafeMutablePointer<CChar>?] = variables.map { strdup("\($0)=\($1)") }
    var entry = environ
    while let text = entry.pointee {
        let name = String(String(cString: text).prefix { $0 != "=" })
        if !name.hasPrefix("HYPHA_"), variables[name] == nil { environment.append(strdup(text)) }
        entry += 1
    }
    environment.append(nil)
    defer { for text in words + environment { free(text) } }

    var pid: pid_t = 0
    let code = posix_spawnp(&pid, executable, &actions, &attributes, &words, &environment)
    guard code == 0 else { throw Problem("cannot start \(executable): \(systemMessage(code))") }
    return pid
}
