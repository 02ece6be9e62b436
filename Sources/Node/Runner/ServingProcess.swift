import CLISupport
import Glibc
import JSON
import Synchronization
import Transport

/// A program that does many tasks, one after the other or at the same time. It speaks JSON-RPC 2.0 by lines on its standard input
/// and output.
final class ServingProcess: Sendable {
    /// What the program says of its own accord.
    enum Notice: Sendable {
        /// `method` and `params`.
        case message(String, JSONValue)
        /// A line on standard error.
        case line(String)
        case ended(String)
    }

    private final class Question: Sendable {
        let answered = Semaphore()
        let answer = Mutex<JSONValue?>(nil)
    }

    private struct State {
        var input: Int32
        var questions: [Int: Question] = [:]
        var number = 0
        /// How the program ended.
        var end: String?
    }

    private static let maximumLine = 16 << 20

    let pid: pid_t
    private let state: Mutex<State>

    /// Starts the program. `handle` is called on a thread of its own.
    init(
        _ command: [String], in directory: String, environment: [String: String],
        _ handle: @escaping @Sendable (Notice) -> Void
    ) throws(Problem) {
        let pipes = try Pipes(command, in: directory, environment: environment)
        pid = pipes.pid
        // The descriptors outlive `pipes`.
        let (input, output, errors) = (dup(pipes.input), dup(pipes.output), dup(pipes.errors))
        for end in [input, output, errors] { _ = fcntl(end, F_SETFD, FD_CLOEXEC) }
        state = Mutex(State(input: input))
        BackgroundThread.start { [self] in
            listen(output, errors, handle)
            close(output)
            close(errors)
        }
    }

    private func listen(_ output: Int32, _ errors: Int32, _ handle: (Notice) -> Void) {
        var (lines, complaints) = (LineSplitter(maximum: Self.maximumLine), LineSplitter())
        var (last, isOpen) = ("", (output: true, errors: true))
        while isOpen.output {
            var entries = [
                pollfd(fd: output, events: Int16(POLLIN), revents: 0),
                pollfd(fd: isOpen.errors ? errors : -1, events: Int16(POLLIN), revents: 0),
            ]
            guard poll(&entries, 2, -1) > 0 else { continue }
            if entries[1].revents != 0 {
                isOpen.errors = Pipes.read(errors) { bytes in
                    complaints.feed(bytes) { line in
                        last = String(decoding: line, as: UTF8.self)
                        handle(.line(last))
                    }
                }
            }
            if entries[0].revents != 0 {
                isOpen.output = Pipes.read(output) { lines.feed($0) { hear($0, handle) } }
            }
        }
        // A program that closes its output has nothing more to say.
        let end = Pipes.end(pid, with: SIGTERM).description + (last.isEmpty ? "" : ": \(last)")
        let left = state.withLock { state in
            close(state.input)
            state.end = end
            defer { state.questions = [:] }
            return Array(state.questions.values)
        }
        for question in left { question.answered.signal() }
        handle(.ended(end))
    }

    private func hear(_ line: ArraySlice<UInt8>, _ handle: (Notice) -> Void) {
        guard !line.isEmpty else { return }
        guard let message = try? JSONValue(Array(line)) else {
            return handle(.line(String(decoding: line.prefix(1_000), as: UTF8.self)))
        }
        if let method = message["method"]?.string { return handle(.message(method, message["params"] ?? .null)) }
        guard let id = message["id"]?.wholeNumber,
            let question = state.withLock({ $0.questions.removeValue(forKey: id) })
        else { return }
        question.answer.withLock { $0 = message }
        question.answered.signal()
    }

    /// Sends a notification.
    func tell(_ method: String, _ params: JSONValue) {
        send(["jsonrpc": "2.0", "method": .string(method), "params": params])
    }

    private func send(_ message: JSONValue) {
        let line = message.encoded() + [10]
        state.withLock { state in
            var rest = line[...]
            while !rest.isEmpty, state.end == nil {
                let count = rest.withUnsafeBytes { write(state.input, $0.baseAddress, $0.count) }
                if count > 0 { rest = rest.dropFirst(count) }
                guard count < 0, errno != EINTR else { continue }
                var entry = pollfd(fd: state.input, events: Int16(POLLOUT), revents: 0)
                guard errno == EAGAIN, poll(&entry, 1, 10_000) > 0, entry.revents & Int16(POLLERR) == 0 else { return }
            }
        }
    }

    /// Asks, and waits for the answer: the whole message, with `result` or `error`. Throws if there is none.
    func ask(_ method: String, _ params: JSONValue, timeoutMs: Int) throws(Problem) -> JSONValue {
        let question = Question()
        let number = try state.withLock { (state) throws(Problem) in
            if let end = state.end { throw Problem("the program \(end)") }
            state.number += 1
            state.questions[state.number] = question
            return state.number
        }
        send(["jsonrpc": "2.0", "id": .number(number), "method": .string(method), "params": params])
        let isInTime = question.answered.wait(milliseconds: timeoutMs)
        if let answer = question.answer.withLock({ $0 }) { return answer }
        let end = state.withLock { state in
            state.questions[number] = nil
            return state.end
        }
        throw Problem(
            isInTime ? "the program \(end ?? "has ended")" : "it took longer than \(durationText(UInt64(timeoutMs)))")
    }

    var hasEnded: Bool { state.withLock { $0.end != nil } }

    func stop() { if !hasEnded { kill(-pid, SIGTERM) } }
}
