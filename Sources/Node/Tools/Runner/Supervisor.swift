import CEpoll
import CLISupport
import Glibc
import Transport

/// A small process between `hypha run` and each program. It guarantees that no descendant of the program outlives it.
///
/// The supervisor is a subreaper (prctl(2)), so it adopts every orphan, even one that has left the process group. It
/// waits until the program exits or the lifeline, a socket to the runner, is closed. The kernel closes that socket if the
/// runner is killed. Then it sends SIGTERM to the remaining processes, later SIGKILL, and reports the program's wait
/// status on the lifeline.
package struct Supervisor {
    /// The first argument, by which the binary recognizes this role.
    static let name = "hypha-supervisor"
    /// The time between SIGTERM and SIGKILL.
    static let graceMs = 5_000
    /// The same for processes that the program has left behind. It delays the end of the task.
    private static let orphanGraceMs = 500
    private static let lifeline: Int32 = 3

    private let program: pid_t
    /// A signalfd(2) for SIGCHLD.
    private let exits: Int32
    private var status: Int32?

    package static func runIfRequested() {
        let arguments = CommandLine.arguments
        guard arguments.count > 1, arguments[0] == name else { return }
        do throws(Problem) {
            var supervisor = try Supervisor(Array(arguments.dropFirst()))
            supervisor.run()
            _exit(0)
        } catch {
            writeAll(Array("\(error)\n".utf8), to: STDERR_FILENO)
            _exit(127)
        }
    }

    private init(_ command: [String]) throws(Problem) {
        ProcessEnvironment.hideVariables()
        // Signals to the process group, such as a script's `kill 0`, must not end the supervisor.
        var signals = sigset_t()
        sigfillset(&signals)
        sigprocmask(SIG_BLOCK, &signals, nil)
        sigemptyset(&signals)
        sigaddset(&signals, SIGCHLD)
        exits = signalfd(-1, &signals, Int32(SFD_CLOEXEC | SFD_NONBLOCK))
        guard exits >= 0, cepoll_prctl(PR_SET_CHILD_SUBREAPER, 1) == 0, fcntl(Self.lifeline, F_SETFD, FD_CLOEXEC) == 0
        else { throw Problem("cannot supervise \(command[0]): \(systemMessage(errno))") }
        program = try spawn(command[0], command, environment: ProcessEnvironment.variables, leadsGroup: false)
        for stream in [STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO] { close(stream) }
    }

    private mutating func run() {
        while reap(), status == nil, !wait(milliseconds: -1, orFor: Self.lifeline) {}
        if reap() {
            let deadline = Deadline(milliseconds: status == nil ? Self.graceMs : Self.orphanGraceMs)
            kill(0, SIGTERM)
            for child in Self.children() where getpgid(child) != getpid() { kill(child, SIGTERM) }
            while reap(), deadline.remainingMs > 0 { _ = wait(milliseconds: Int32(deadline.remainingMs)) }
        }
        // The children of each killed process are adopted, and are killed in the next round. The limit is for
        // processes that cannot be killed, such as those of another user.
        let deadline = Deadline(milliseconds: Self.graceMs)
        while reap(), deadline.remainingMs > 0 {
            for child in Self.children() { kill(child, SIGKILL) }
            _ = wait(milliseconds: 20)
        }
        if var status { _ = send(Self.lifeline, &status, MemoryLayout<Int32>.size, Int32(MSG_NOSIGNAL)) }
    }

    /// Collects the children that have exited, and returns whether others remain.
    private mutating func reap() -> Bool {
        while true {
            var found: Int32 = 0
            let pid = waitpid(-1, &found, WNOHANG)
            if pid == program { status = found }
            if pid <= 0 { return pid == 0 }
        }
    }

    /// Waits until a child exits. Returns whether `other` has become readable.
    private func wait(milliseconds: Int32, orFor other: Int32 = -1) -> Bool {
        var entries = [exits, other].map { pollfd(fd: $0, events: Int16(POLLIN), revents: 0) }
        poll(&entries, 2, milliseconds)
        _ = readAvailable(exits) { _ in }
        return entries[1].revents != 0
    }

    /// Only this process can reap its children, so their ids cannot be reused before it signals them.
    private static func children() -> [pid_t] {
        ((try? fileNames(in: "/proc")) ?? []).compactMap { pid_t($0) }.filter { pid in
            // The format is `PID (NAME) STATE PARENT …`, and the name may contain any character (proc(5)).
            guard let text = try? readFile("/proc/\(pid)/stat", enough: 512),
                let end = text.lastIndex(of: UInt8(ascii: ")"))
            else { return false }
            let fields = text[end...].split(separator: UInt8(ascii: " "))
            return fields.count > 2 && pid_t(String(decoding: fields[2], as: UTF8.self)) == getpid()
        }
    }
}
