import Glibc

/// A client's socket while another thread transfers a body over it (`ClientServer.lend`).
///
/// Its methods block, and only one thread may use it at a time. If the server closes the connection meanwhile, it shuts
/// the socket down, so that they throw. The descriptor stays open for as long as this object lives, and so cannot come
/// to name another client's socket.
///
/// The client must sustain `ClientSettings.bodyBytesPerSecond`. Only the time spent waiting for the client counts.
package final class LentSocket: @unchecked Sendable {
    package enum Failure: Error, Equatable {
        /// The connection has ended before the body.
        case closed
        case tooSlow
        case malformed(HTTPRequestError)
    }

    private static let pieceBytes = 128 << 10

    /// Only the loop's thread may use more of it than the socket.
    let connection: ClientConnection
    /// The rest of the request's body; nil once it has been read.
    private(set) var body: UnreadBody?
    /// Bytes that were received and not decoded yet. After the body, they belong to the next request.
    private(set) var input = ByteBuffer()
    private(set) var receivedBytes = 0, sentBytes = 0
    private var buffer: [UInt8] = [], decoded: [UInt8] = []
    private let bytesPerSecond: Int
    /// How much longer the client may keep the thread waiting, and the limit of that, in microseconds.
    private var credit: Int
    private let maximumCredit: Int

    var hasTimedOut: Bool { credit <= 0 }
    package var hasUnreadBody: Bool { body != nil }

    init(_ connection: ClientConnection, _ settings: ClientSettings) {
        (self.connection, body, bytesPerSecond) = (connection, connection.unreadBody, settings.bodyBytesPerSecond)
        maximumCredit = Int(connection.unreadBody == nil ? settings.idleSeconds : settings.requestSeconds) * 1_000_000
        credit = maximumCredit
        swap(&input, &connection.input)
    }

    /// Passes the next piece of the request's body to `consume`. Call it while `hasUnreadBody`.
    package func receive(_ consume: (RawSpan) throws -> Void) throws {
        switch body?.framing {
        case nil: return
        case .length(let left)?:
            let count: Int
            if input.isEmpty {
                let received = try fillBuffer()
                count = min(left, received)
                buffer.withUnsafeBytes { input.append(UnsafeRawBufferPointer(rebasing: $0[count..<received])) }
                try buffer.withUnsafeBytes { try consume($0.bytes.extracting(0..<count)) }
            } else {
                count = min(left, input.count)
                try consume(UnsafeRawBufferPointer(input.readable).bytes.extracting(0..<count))
                input.consume(count)
            }
            earn(count)
            if count == left { body = nil } else { body?.framing = .length(left - count) }
        case .chunks(var chunks)?:
            try decode(&chunks)
            try decoded.withUnsafeBytes { try consume($0.bytes) }
            earn(decoded.count)
            if chunks.isDone { body = nil } else { body?.framing = .chunks(chunks) }
        }
    }

    /// Sends the next bytes of the body that `ClientServer.beginResponse` has announced.
    package func send(_ bytes: UnsafeRawBufferPointer) throws(Failure) {
        var rest = bytes
        let socket = connection.socket
        while !rest.isEmpty || socket.hasUnsent {
            guard let count = socket.send(rest) else { throw .closed }
            sentBytes += count
            earn(count)
            rest = UnsafeRawBufferPointer(rebasing: rest[count...])
            if !rest.isEmpty || socket.hasUnsent { try wait(for: POLLOUT) }
        }
    }

    /// Reads until `decoded` has new data or the body has ended.
    private func decode(_ chunks: inout ChunkReader) throws(Failure) {
        decoded.removeAll(keepingCapacity: true)
        while true {
            let pending = UnsafeRawBufferPointer(input.readable)
            do throws(HTTPRequestError) {
                input.consume(try chunks.read(pending.bytes, from: 0, limit: .max, into: &decoded))
            } catch {
                throw .malformed(error)
            }
            if chunks.isDone || !decoded.isEmpty { return }
            let count = try fillBuffer()
            buffer.withUnsafeBytes { input.append(UnsafeRawBufferPointer(rebasing: $0[..<count])) }
        }
    }

    /// Reads at least one byte into `buffer`, and returns their number.
    private func fillBuffer() throws(Failure) -> Int {
        let socket = connection.socket
        if buffer.isEmpty { buffer = [UInt8](repeating: 0, count: Self.pieceBytes + socket.readAhead) }
        while true {
            switch buffer.withUnsafeMutableBytes({ socket.receive(into: $0) }) {
            case .bytes(let count):
                receivedBytes += count
                return count
            case .nothing: try wait(for: POLLIN)
            case .end, .failed: throw .closed
            }
        }
    }

    private func earn(_ bytes: Int) { credit = min(maximumCredit, credit + bytes * 1_000_000 / bytesPerSecond) }

    /// Waits for up to a second. If that takes longer, the process was suspended, which does not count against the client.
    private func wait(for event: Int32) throws(Failure) {
        guard !hasTimedOut else { throw .tooSlow }
        var request = pollfd(fd: connection.descriptor, events: Int16(event), revents: 0)
        let start = MonotonicClock.now()
        _ = poll(&request, 1, 1_000)
        credit -= min(Int(MonotonicClock.now() - start), 1_000_000)
    }
}
