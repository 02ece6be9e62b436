import CLISupport
import HyphaClient
import JSON
import Synchronization

/// The client's side of JSON-RPC 2.0, over any transport.
final class RPCConnection: Sendable {
    /// Sends one message. A transport that receives messages in the response passes them to the connection.
    typealias Send = @Sendable (JSONValue, RPCConnection) async throws -> Void

    private let send: Send
    private let onNotification: @Sendable (_ method: String, _ params: JSONValue) -> Void
    /// Set when the program that serves the connection has exited.
    let exit = Promise<Subprocess.Exit>()
    private let state = Mutex<(lastID: Int, pending: [Int: Promise<JSONValue>])>((0, [:]))

    init(send: @escaping Send, onNotification: @escaping @Sendable (String, JSONValue) -> Void = { _, _ in }) {
        (self.send, self.onNotification) = (send, onNotification)
    }

    func notify(_ method: String, _ params: JSONValue) async throws {
        try await send(["jsonrpc": "2.0", "method": .string(method), "params": params], self)
    }

    /// Sends a request and returns its result.
    ///
    /// - Parameter onCancel: Runs if the calling task is cancelled, and is not cancelled itself. It can still wait for
    ///   the response.
    /// - Throws: `TaskFailure` for an error response.
    func call(
        _ method: String, _ params: JSONValue,
        onCancel: @escaping @Sendable (_ id: Int, _ response: Promise<JSONValue>) async -> Void = { _, _ in }
    ) async throws -> JSONValue {
        let promise = Promise<JSONValue>()
        let id = state.withLock { state in
            state.lastID += 1
            state.pending[state.lastID] = promise
            return state.lastID
        }
        defer { state.withLock { $0.pending[id] = nil } }
        let response: JSONValue
        do {
            try await send(["jsonrpc": "2.0", "id": .number(id), "method": .string(method), "params": params], self)
            response = try await promise.value()
        } catch {
            if let exit = exit.current { throw TaskFailure.lost("the program \(exit)") }
            if Task.isCancelled { await Task { await onCancel(id, promise) }.value }
            throw error
        }
        guard let error = response["error"], error != .null else { return response["result"] ?? .null }
        let isRetryable = error["data"]?["retry"] != .bool(false)
        let pauseMs = isRetryable ? error["data"]?["retry_after_ms"]?.double?.whole(in: 0...86_400_000) : nil
        throw TaskFailure(
            error["message"]?.plain ?? "it failed", isRetryable: isRetryable,
            retryAfter: pauseMs.map { .milliseconds($0) })
    }

    /// Handles a message from the server. Of its requests, only `ping` is supported.
    @Sendable func receive(_ message: JSONValue) {
        guard let method = message["method"]?.string else {
            guard let id = message["id"]?.wholeNumber else { return }
            state.withLock { $0.pending[id] }?.fulfill(message)
            return
        }
        guard let id = message["id"] else { return onNotification(method, message["params"] ?? .null) }
        let reply: JSONValue =
            method == "ping" ? ["result": [:]] : ["error": ["code": -32601, "message": "Method not found"]]
        _ = Task { try? await send(reply.merging(["jsonrpc": "2.0", "id": id]), self) }
    }

    /// Fails the request that a malformed or oversized line responds to. Encoders put the id first or last.
    @Sendable func receive(invalid line: ArraySlice<UInt8>) {
        let ends = [line.prefix(48), line.suffix(48)].map {
            String(decoding: $0.filter { $0 != UInt8(ascii: " ") }, as: UTF8.self)
        }
        for text in ends where text.hasPrefix("{") || text.hasSuffix("}") {
            guard let key = text.firstRange(of: #""id":"#),
                let id = Int(text[key.upperBound...].prefix(while: \.isNumber))
            else { continue }
            let error: JSONValue = [
                "message": "its result cannot be stored: it is too large, or not valid JSON such as NaN",
                "data": ["retry": .bool(false)],
            ]
            return receive(["id": .number(id), "error": error])
        }
    }

    /// Runs `body` while a program serves this connection, and then stops the program.
    ///
    /// - Throws: If the program exits first. `body` is then cancelled.
    func serve(
        from process: Subprocess, log: @escaping @Sendable (String) -> Void,
        _ body: @escaping @Sendable () async throws -> Void
    ) async throws {
        try await race(body) {
            let found = await process.wait(onMessage: self.receive(_:), onInvalid: self.receive(invalid:), onError: log)
            self.exit.fulfill(found)
            throw Problem("the program \(found)")
        }
    }
}
