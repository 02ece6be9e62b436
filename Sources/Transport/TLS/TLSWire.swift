import Glibc

/// A custom OpenSSL `BIO` that carries the encrypted side of a connection.
///
/// OpenSSL's built-in BIOs would make two system calls for each received record. This one reads many records at once,
/// and uses `MSG_MORE` to coalesce those that it sends. It accepts every record, and keeps the part that does not fit
/// into the socket. OpenSSL would otherwise need the same plaintext again, which a slow subscriber may have lost by then.
final class TLSWire {
    /// The limit on unsent ciphertext. Only protocol replies to a peer that never reads can reach it.
    private static let maximumUnsent = 64 << 10

    let descriptor: Int32
    private let library: OpenSSL
    /// The ciphertext that OpenSSL has not read yet. It is borrowed from the caller of `receive` until `discardInput`.
    private var input = UnsafeRawBufferPointer(start: nil, count: 0)
    private var unsent = ByteBuffer()
    /// Set while another record will follow immediately, so that the kernel sends both together and the peer wakes only
    /// once.
    var hasMore = false
    private(set) var bytesReceived = 0, bytesSent = 0

    /// The caller remains responsible for closing `descriptor`.
    init(_ library: OpenSSL, descriptor: Int32) { (self.library, self.descriptor) = (library, descriptor) }

    var hasInput: Bool { !input.isEmpty }
    /// The memory allocated for unsent ciphertext; 0 if there is none.
    var reservedBytes: Int { unsent.reserved }

    /// Reads from the socket into `buffer`, where OpenSSL finds the bytes.
    func receive(into buffer: UnsafeMutableRawBufferPointer) -> Socket.Received {
        let received = Socket.receive(descriptor, into: buffer)
        if case .bytes(let count) = received {
            input = UnsafeRawBufferPointer(rebasing: buffer[..<count])
            bytesReceived += count
        }
        return received
    }

    func discardInput() { input = UnsafeRawBufferPointer(start: nil, count: 0) }

    /// Sends as much of the unsent ciphertext as the socket accepts. Returns false if the connection has failed.
    func flush() -> Bool {
        if unsent.isEmpty { return true }
        guard let count = Socket.send(descriptor, UnsafeRawBufferPointer(unsent.readable)) else { return false }
        unsent.consume(count)
        bytesSent += count
        return true
    }

    /// Returns the number of bytes copied, or nil if no input is available.
    private func read(into buffer: UnsafeMutableRawBufferPointer) -> Int? {
        guard hasInput else { return nil }
        let count = min(buffer.count, input.count)
        buffer.copyMemory(from: UnsafeRawBufferPointer(rebasing: input[..<count]))
        input = UnsafeRawBufferPointer(rebasing: input[count...])
        return count
    }

    /// Takes all of `bytes` and returns their number, or -1 if the connection has failed.
    private func write(_ bytes: UnsafeRawBufferPointer) -> Int {
        var count = 0
        if unsent.isEmpty {
            count = send(descriptor, bytes.baseAddress, bytes.count, Int32(MSG_NOSIGNAL | (hasMore ? MSG_MORE : 0)))
            guard count >= 0 || errno == EAGAIN || errno == EINTR else { return -1 }
            count = max(0, count)
            bytesSent += count
        }
        guard unsent.count + bytes.count - count <= Self.maximumUnsent else { return -1 }
        unsent.append(UnsafeRawBufferPointer(rebasing: bytes[count...]))
        return bytes.count
    }

    // MARK: - BIO callbacks

    /// Creates a `BIO` for this wire, or returns nil if allocation fails. The caller must free it before the wire is
    /// deallocated.
    func makeBIO() -> OpaquePointer? {
        guard let method = Self.method, let bio = library.BIO_new(method) else { return nil }
        library.BIO_set_data(bio, Unmanaged.passUnretained(self).toOpaque())
        return bio
    }

    /// The callback table (see BIO_meth_new(3)). It is immutable once created, so threads can share it.
    private nonisolated(unsafe) static let method: OpaquePointer? = {
        // BIO_TYPE_SOURCE_SINK
        guard let library = try? OpenSSL.shared.get(), let method = library.BIO_meth_new(0x400, "wire") else {
            return nil
        }
        _ = library.BIO_meth_set_read(method) { bio, buffer, count in
            TLSWire.transfer(bio) { $0.read(into: .init(start: buffer, count: Int(count))) }
        }
        _ = library.BIO_meth_set_write(method) { bio, bytes, count in
            TLSWire.transfer(bio) { $0.write(.init(start: bytes, count: Int(count))) }
        }
        // Report success for BIO_CTRL_FLUSH (11), and failure for all other commands.
        _ = library.BIO_meth_set_ctrl(method) { _, command, _, _ in command == 11 ? 1 : 0 }
        return method
    }()

    /// BIO_FLAGS_SHOULD_RETRY and BIO_FLAGS_READ.
    private static var retryReading: Int32 { 0x9 }

    /// Runs one of OpenSSL's read or write callbacks on the `TLSWire` that belongs to `bio`. If `body` returns nil,
    /// OpenSSL is told to read again later.
    private static func transfer(_ bio: OpaquePointer?, _ body: (TLSWire) -> Int?) -> Int32 {
        guard let library = try? OpenSSL.shared.get(), let wire = library.BIO_get_data(bio) else { return -1 }
        library.BIO_clear_flags(bio, retryReading)
        if let count = body(Unmanaged<TLSWire>.fromOpaque(wire).takeUnretainedValue()) { return Int32(count) }
        library.BIO_set_flags(bio, retryReading)
        return -1
    }
}
