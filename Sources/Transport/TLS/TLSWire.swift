import Glibc

/// A custom OpenSSL `BIO` that carries the encrypted side of a connection.
///
/// OpenSSL's built-in BIOs would copy all received data into a zeroed buffer and send each record separately. This one
/// reads from the caller's buffer in place, and uses `MSG_MORE` to coalesce records.
final class TLSWire {
    /// The limit on buffered input. Input accumulates if the peer sends but never reads, because OpenSSL must write its
    /// protocol replies before it reads further.
    private static let maximumWaiting = 1 << 20

    private let library: OpenSSL
    private let descriptor: Int32
    /// Unread input: `kept` is copied from earlier calls of `receive`, and `lent` is borrowed from the current one.
    private var kept = ByteBuffer()
    private var lent = UnsafeRawBufferPointer(start: nil, count: 0)
    /// Set while another record will follow immediately, so that the kernel sends both together and the peer wakes only
    /// once.
    var hasMore = false
    /// The encrypted bytes written to the socket so far.
    private(set) var bytesSent = 0

    /// Encrypted output is written to the socket `descriptor`. The caller remains responsible for closing it.
    init(_ library: OpenSSL, descriptor: Int32) { (self.library, self.descriptor) = (library, descriptor) }

    /// Received bytes that OpenSSL has not read yet.
    var waitingBytes: Int { kept.count + lent.count }
    /// The memory allocated for them.
    var reservedBytes: Int { kept.reserved }

    /// Lets OpenSSL read `bytes` in place during `body`, then copies the unread rest. Returns false without calling
    /// `body` if too much input is buffered.
    func receive(_ bytes: UnsafeRawBufferPointer, during body: () -> Void = {}) -> Bool {
        guard kept.count + bytes.count <= Self.maximumWaiting else { return false }
        lent = bytes
        body()
        kept.append(exchange(&lent, with: UnsafeRawBufferPointer(start: nil, count: 0)))
        return true
    }

    /// Returns the number of bytes copied, or nil if no input is available.
    private func read(into buffer: UnsafeMutableRawBufferPointer) -> Int? {
        let source = kept.isEmpty ? lent : UnsafeRawBufferPointer(kept.readable)
        guard !source.isEmpty else { return nil }
        let count = min(buffer.count, source.count)
        buffer.copyMemory(from: UnsafeRawBufferPointer(rebasing: source[..<count]))
        if kept.isEmpty { lent = UnsafeRawBufferPointer(rebasing: lent[count...]) } else { kept.consume(count) }
        return count
    }

    /// Returns the number of bytes written, nil if the socket is full, or -1 if the connection has failed.
    private func write(_ bytes: UnsafeRawBufferPointer) -> Int? {
        let count = send(descriptor, bytes.baseAddress, bytes.count, Int32(MSG_NOSIGNAL | (hasMore ? MSG_MORE : 0)))
        guard count >= 0 else { return errno == EAGAIN || errno == EINTR ? nil : -1 }
        bytesSent += count
        return count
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
            TLSWire.transfer(bio, .reading) { $0.read(into: .init(start: buffer, count: Int(count))) }
        }
        _ = library.BIO_meth_set_write(method) { bio, bytes, count in
            TLSWire.transfer(bio, .writing) { $0.write(.init(start: bytes, count: Int(count))) }
        }
        // Report success for BIO_CTRL_FLUSH (11), and failure for all other commands.
        _ = library.BIO_meth_set_ctrl(method) { _, command, _, _ in command == 11 ? 1 : 0 }
        return method
    }()

    /// BIO_FLAGS_SHOULD_RETRY with BIO_FLAGS_READ or BIO_FLAGS_WRITE.
    private enum Retry: Int32 { case reading = 0x9, writing = 0xa }

    /// Runs one of OpenSSL's read or write callbacks on the `TLSWire` that belongs to `bio`. If `body` returns nil,
    /// OpenSSL is told to retry later.
    private static func transfer(_ bio: OpaquePointer?, _ retry: Retry, _ body: (TLSWire) -> Int?) -> Int32 {
        guard let library = try? OpenSSL.shared.get(), let wire = library.BIO_get_data(bio) else { return -1 }
        library.BIO_clear_flags(bio, Retry.reading.rawValue | Retry.writing.rawValue)
        if let count = body(Unmanaged<TLSWire>.fromOpaque(wire).takeUnretainedValue()) { return Int32(count) }
        library.BIO_set_flags(bio, retry.rawValue)
        return -1
    }
}
