import Glibc

/// A connected non-blocking socket that is either plain or encrypted. It does not own its descriptor.
///
/// Both kinds work with level-triggered epoll: `receive` never holds back input that it could return. They differ in
/// two ways. `send` can accept bytes whose ciphertext does not fit into the socket, so a writer is done only when
/// `hasUnsent` is false. And `receive` needs `readAhead` more bytes in its buffer.
package struct StreamSocket {
    let tls: TLSStream?
    let descriptor: Int32

    package init(plain descriptor: Int32) { (self.descriptor, tls) = (descriptor, nil) }

    init(_ tls: TLSStream) { (descriptor, self.tls) = (tls.descriptor, tls) }

    /// By how much the result of `receive` can exceed the bytes that it has read: a record that began in earlier reads.
    var readAhead: Int { tls == nil ? 0 : TLSStream.recordBytes }

    /// Reads once, and returns the plaintext at the start of `buffer`, which must be larger than `readAhead`. This also
    /// continues the TLS handshake.
    @inline(__always) package func receive(into buffer: UnsafeMutableRawBufferPointer) -> Socket.Received {
        guard let tls else { return Socket.receive(descriptor, into: buffer) }
        return tls.receive(into: buffer)
    }

    /// Sends any ciphertext that is left over, and then as much of the two pieces as the socket accepts. Returns the
    /// number of bytes taken, or nil if the connection has failed.
    @inline(__always) package func send(
        _ first: UnsafeRawBufferPointer, _ second: UnsafeRawBufferPointer = .init(start: nil, count: 0)
    ) -> Int? {
        guard let tls else { return Socket.send(descriptor, first, second) }
        return tls.send(first, second)
    }

    /// Whether ciphertext is waiting. If so, call `send` again when the socket is writable, even with no bytes.
    package var hasUnsent: Bool { reservedOutput > 0 }

    /// The memory for unsent ciphertext, and for a record that has not arrived in full.
    var reservedOutput: Int { tls?.reservedOutput ?? 0 }
    var reservedInput: Int { tls?.reservedInput ?? 0 }

    /// Closes the sending side. Returns false if it must be called again once `hasUnsent` is false.
    func endOutput() -> Bool {
        tls?.sendCloseNotify()
        guard !hasUnsent else { return false }
        shutdown(descriptor, Int32(SHUT_WR))
        return true
    }
}
