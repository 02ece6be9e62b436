import CLISupport
import Glibc
import JSON

/// A program that does one task: it gets the task on standard input and gives the result on standard output. What it writes to
/// standard error are lines of its log.
enum TaskProcess {
    /// The most that a program may give.
    static let maximumOutput = 1 << 20

    /// Runs the program to its end. `started` gets its process id, and `log` whole lines.
    static func run(
        _ command: [String], in directory: String, environment: [String: String], task: JSONValue, timeoutMs: Int,
        started: (pid_t) -> Void, log: (String) -> Void
    ) -> TaskOutcome {
        var pipes: Pipes
        do throws(Problem) { pipes = try Pipes(command, in: directory, environment: environment) } catch {
            return .failure("\(error)")
        }
        started(pipes.pid)
        let deadline = Deadline(milliseconds: timeoutMs)
        var (given, output, lines) = (task.encoded()[...], [UInt8](), LineSplitter())
        var (last, isOpen) = ("", (output: true, errors: true))
        func note(_ line: ArraySlice<UInt8>) {
            last = String(decoding: line, as: UTF8.self)
            if !last.isEmpty { log(last) }
        }
        while isOpen.output || isOpen.errors {
            var entries = [
                pollfd(fd: isOpen.output ? pipes.output : -1, events: Int16(POLLIN), revents: 0),
                pollfd(fd: isOpen.errors ? pipes.errors : -1, events: Int16(POLLIN), revents: 0),
                pollfd(fd: pipes.input, events: Int16(POLLOUT), revents: 0),
            ]
            let count = poll(&entries, 3, Int32(clamping: deadline.remainingMs))
            if count < 0, errno == EINTR { continue }
            guard count > 0 else {
                _ = Pipes.end(pipes.pid)
                return .failure("it took longer than \(durationText(UInt64(timeoutMs)))")
            }
            if entries[2].revents != 0 {
                let sent = given.withUnsafeBytes { write(pipes.input, $0.baseAddress, $0.count) }
                if sent > 0 { given = given.dropFirst(sent) }
                // A program need not read its task.
                if given.isEmpty || sent < 0 && errno != EAGAIN && errno != EINTR { pipes.endInput() }
            }
            if entries[0].revents != 0 {
                isOpen.output = Pipes.read(pipes.output) { output += $0 }
                guard output.count <= maximumOutput else {
                    _ = Pipes.end(pipes.pid)
                    return .failure(
                        "it gave more than \(sizeText(maximumOutput)); store it elsewhere and give a link", retry: false
                    )
                }
            }
            if entries[1].revents != 0 { isOpen.errors = Pipes.read(pipes.errors) { lines.feed($0, note) } }
        }
        lines.finish(note)
        switch Pipes.wait(for: pipes.pid) {
        case .exited(let code): return TaskOutcome(exitCode: code, output: output, lastError: last)
        case let end: return .failure("it \(end.description)")
        }
    }
}
