import Transport

/// A request body that is sent piece by piece, and from its start for each attempt.
package struct StreamedBody: Sendable {
    let size: Int
    /// How long the server may take to accept one piece, and to respond after the last.
    let timeout: Duration
    /// Returns the next piece at an offset.
    let read: @Sendable (_ offset: Int) throws -> [UInt8]
    let onProgress: Client.ProgressHandler?

    /// Sends the body, and returns the response's head. A server may refuse a body without reading it, so the response
    /// is awaited meanwhile (RFC 9112, section 9.5).
    func exchange(on connection: Connection, until deadline: ContinuousClock.Instant) async throws
        -> (HTTPResponseHead, received: [UInt8])
    {
        try await withThrowingTaskGroup(of: (HTTPResponseHead, received: [UInt8]).self) { group in
            group.addTask { try await ResponseReader.readHead(connection, until: deadline) }
            group.addTask {
                do { try await send(on: connection) } catch let error as ConnectionError where error.kind == .closed {
                    // The other task finds the server's reason, or else the same error.
                }
                try await Task.sleep(for: timeout)
                throw ConnectionError(.timedOut, connection.node, "no response")
            }
            defer { group.cancelAll() }
            guard let response = try await group.next() else { throw CancellationError() }
            return response
        }
    }

    private func send(on connection: Connection) async throws {
        var offset = 0
        while offset < size {
            try Task.checkCancellation()
            let piece = try read(offset)
            offset += piece.count
            guard !piece.isEmpty, offset <= size else {
                throw TransferError("the file has changed its size during the upload; try again when it is complete")
            }
            try await connection.send(piece, until: .now + timeout)
            onProgress?(offset, size)
        }
    }
}

extension StreamedBody {
    /// A body that is in memory.
    package init(_ bytes: [UInt8], timeout: Duration) {
        self.init(size: bytes.count, timeout: timeout, read: { Array(bytes[$0...].prefix(256 << 10)) }, onProgress: nil)
    }
}
