import CEpoll
import CLISupport
import Glibc
import Transport

/// A node or a demo that `hypha cluster` has started. It exits when its standard input closes.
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

    /// Starts `executable` without the `HYPHA_…` variables of this process, so that its command line has all its settings.
    package init(name: String, executable: String, arguments: [String]) throws(Problem) {
        self.name = name
        let (inputRead, inputWrite) = try makeSocketPair()
        let (outputRead, outputWrite) = try makePipe()
        defer {
            close(inputRead)
            close(outputWrite)
        }
        lifeline = inputWrite
        do throws(Problem) {
            pid = try spawn(
                executable, ["hypha"] + arguments,
                environment: ProcessEnvironment.variables.filter { !$0.key.hasPrefix("HYPHA_") },
                streams: [inputRead, outputWrite, outputWrite])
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
        guard output >= 0, !readAvailable(output, { lines.feed($0, handle) }) else { return }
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
}
