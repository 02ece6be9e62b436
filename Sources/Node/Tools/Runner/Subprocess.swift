import CLISupport
import Glibc
import JSON
import Synchronization
import Transport

/// A program that runs under a `Supervisor`, with pipes to its standard streams.
final class Subprocess: Sendable {
    struct Exit: Sendable, CustomStringConvertible {
        let status: ChildProcess.End
        /// The last line on standard error that is not blank.
        let lastError: String

        var description: String { status.description + (lastError.isEmpty ? "" : ": \(lastError)") }
    }

    private let pid: pid_t
    private let lifeline: Int32, output: Int32, errors: Int32
    private let input: AsyncStream<[UInt8]>.Continuation

    /// Starts the program. The caller must then call `wait`, which reaps it.
    init(_ command: [String], in directory: String, environment: [String: String]) throws(Problem) {
        guard access(directory, X_OK) == 0 else {
            throw Problem("cannot start \(command[0]) in \(directory): \(systemMessage(errno))")
        }
        var (theirs, ours) = ([Int32](), [Int32]())
        defer { for end in theirs { close(end) } }
        do throws(Problem) {
            for stream in 0...3 {
                let (first, second) = stream == 3 ? try makeSocketPair() : try makePipe()
                theirs.append(stream == 0 ? first : second)
                ours.append(stream == 0 ? second : first)
            }
            pid = try spawn(
                "/proc/self/exe", [Supervisor.name] + command, in: directory, environment: environment, streams: theirs)
        } catch {
            for end in ours { close(end) }
            throw error
        }
        (output, errors, lifeline) = (ours[1], ours[2], ours[3])
        for end in [output, errors] { _ = fcntl(end, F_SETFL, O_NONBLOCK) }
        let (chunks, continuation) = AsyncStream<[UInt8]>.makeStream()
        input = continuation
        // A program need not read its input, so errors are ignored.
        Task { [pipe = ours[0]] in
            for await bytes in chunks { await onNewThread { _ = writeAll(bytes, to: pipe) } }
            close(pipe)
        }
    }

    deinit {
        input.finish()
        for end in [output, errors, lifeline] { close(end) }
    }

    /// Queues a value as one line of the program's standard input.
    func send(_ value: JSONValue) { input.yield(value.encoded() + [UInt8(ascii: "\n")]) }

    /// Closes the program's standard input after the queued lines.
    func closeInput() { input.finish() }

    /// Sends SIGTERM to the program and its descendants, and SIGKILL after `Supervisor.graceMs`.
    func stop() {
        closeInput()
        shutdown(lifeline, Int32(SHUT_WR))
    }

    /// Passes on the program's output until it and its descendants have exited. Cancellation stops the program, and
    /// still waits for that. The handlers run on a thread of their own, and may block. `onOutput` receives no bytes at the end of the output.
    func wait(onOutput: @escaping @Sendable (ArraySlice<UInt8>) -> Void, onError: @escaping @Sendable (String) -> Void)
        async -> Exit
    {
        await withTaskCancellationHandler {
            await onNewThread { self.pump(onOutput, onError) }
        } onCancel: {
            stop()
        }
    }

    /// Like `wait`, for a program that writes one JSON value on each line. It is stopped if it closes its output.
    func wait(
        onMessage: @escaping @Sendable (JSONValue) -> Void,
        onInvalid: @escaping @Sendable (ArraySlice<UInt8>) -> Void = { _ in },
        onError: @escaping @Sendable (String) -> Void
    ) async -> Exit {
        let lines = Mutex(LineSplitter(maximum: 16 << 20))
        return await wait(
            onOutput: { bytes in
                guard !bytes.isEmpty else { return self.stopSoon() }
                lines.withLock {
                    $0.feed(bytes) { line in
                        if let message = try? JSONValue(Array(line)) { return onMessage(message) }
                        guard !line.isEmpty else { return }
                        onInvalid(line)
                        onError(String(decoding: line.prefix(1_000), as: UTF8.self))
                    }
                }
            }, onError: onError)
    }

    /// The pause lets a program that is exiting anyway keep its exit code.
    private func stopSoon() {
        Task {
            try? await Task.sleep(for: .seconds(1))
            stop()
        }
    }

    private func pump(_ onOutput: (ArraySlice<UInt8>) -> Void, _ onError: (String) -> Void) -> Exit {
        var entries = [output, errors, lifeline].map { pollfd(fd: $0, events: Int16(POLLIN), revents: 0) }
        var (lines, last) = (LineSplitter(maximum: 16 << 10), "")
        func handle(_ line: ArraySlice<UInt8>) {
            let text = String(decoding: line, as: UTF8.self)
            guard !text.allSatisfy(\.isWhitespace) else { return }
            last = text
            onError(text)
        }
        // The end is the supervisor's exit and not that of the pipes, which an unrelated process may hold open.
        repeat {
            poll(&entries, 3, -1)
            if entries[0].fd >= 0, !readAvailable(output, onOutput) {
                entries[0].fd = -1
                onOutput([])
            }
            if entries[1].fd >= 0, !readAvailable(errors, { lines.feed($0, handle) }) { entries[1].fd = -1 }
        } while entries[2].revents == 0
        lines.finish(handle)
        closeInput()
        var (reported, own) = (Int32(0), Int32(0))
        let isReported = read(lifeline, &reported, MemoryLayout<Int32>.size) == MemoryLayout<Int32>.size
        // The supervisor may have been killed. Until it is reaped, no other group can have its id.
        kill(-pid, SIGKILL)
        while waitpid(pid, &own, 0) < 0, errno == EINTR {}
        return Exit(
            status: ChildProcess.End(waitStatus: isReported ? reported : own), lastError: String(last.prefix(500)))
    }
}
