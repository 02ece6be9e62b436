import CEpoll
import CLISupport
import Glibc
import Transport

/// A program with pipes to its standard input, output and errors. It leads a process group of its own, so that its children end
/// with it.
struct Pipes: ~Copyable {
    let pid: pid_t
    /// Where to write what it reads; -1 once closed.
    private(set) var input: Int32
    let output: Int32
    let errors: Int32

    /// - Parameter environment: variables besides those of this process; `HYPHA_…` of this process are left out.
    init(_ command: [String], in directory: String, environment: [String: String]) throws(Problem) {
        var ends: [Int32] = []
        for _ in 0..<3 {
            var pair: [Int32] = [-1, -1]
            guard pipe2(&pair, O_CLOEXEC) == 0 else {
                for end in ends { close(end) }
                throw Problem("cannot make a pipe: \(systemMessage(errno))")
            }
            ends += pair
        }
        let (theirs, mine) = ([ends[0], ends[3], ends[5]], [ends[1], ends[2], ends[4]])
        defer { for end in theirs { close(end) } }
        let started: pid_t
        do throws(Problem) {
            started = try spawn(command[0], command, in: directory, variables: environment, streams: theirs)
        } catch {
            for end in mine { close(end) }
            throw error
        }
        for end in mine { _ = fcntl(end, F_SETFL, O_NONBLOCK) }
        (pid, input, output, errors) = (started, mine[0], mine[1], mine[2])
    }

    deinit {
        closeInput()
        close(output)
        close(errors)
    }

    private func closeInput() { if input >= 0 { close(input) } }

    /// The program reads the end of its input.
    mutating func endInput() {
        closeInput()
        input = -1
    }

    /// Reads the available bytes of a non-blocking pipe; false at its end.
    static func read(_ descriptor: Int32, _ handle: (ArraySlice<UInt8>) -> Void) -> Bool {
        var chunk = [UInt8](repeating: 0, count: 65_536)
        while true {
            let count = chunk.withUnsafeMutableBytes { Glibc.read(descriptor, $0.baseAddress, $0.count) }
            if count > 0 { handle(chunk[..<count]) }
            if count == 0 { return false }
            if count < 0, errno != EINTR { return errno == EAGAIN }
        }
    }

    /// Ends the program and its children, and waits for it. Returns how it ended.
    static func end(_ pid: pid_t, with signal: Int32 = SIGKILL) -> ChildProcess.End {
        kill(-pid, signal)
        return wait(for: pid)
    }

    static func wait(for pid: pid_t) -> ChildProcess.End {
        var status: Int32 = 0
        while waitpid(pid, &status, 0) < 0, errno == EINTR {}
        return ChildProcess.End(waitStatus: status)
    }
}
