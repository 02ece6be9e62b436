import Glibc

/// The encrypted side of a TLS connection: the `BIO` from which OpenSSL reads records, and to which it writes them.
///
/// OpenSSL's own kinds of `BIO` would clear a buffer and copy all received bytes into it, and send each record by itself.
final class TLSWire {
    /// The most bytes that wait to be decrypted. They pile up if the other end sends and never reads, because OpenSSL has to
    /// send what the protocol asks for before it reads on.
    private static let maximumWaiting = 1 << 20

    private let library: OpenSSL
    private let descriptor: Int32
    /// Unread bytes of earlier calls of `receive`, and of the current one.
    private var kept = ByteBuffer()
    private var lent = UnsafeRawBufferPointer(start: nil, count: 0)
    /// Set while another record is about to follow. The system then sends both together, and the other end wakes up once.
    var hasMore = false
    /// The bytes that the system has taken so far.
    private(set) var bytesSent = 0

    /// Sends to this descriptor, and does not close it.
    init(_ library: OpenSSL, descriptor: Int32) { (self.library, self.descriptor) = (library, descriptor) }

    /// Received bytes that OpenSSL has not read yet.
    var waitingBytes: Int { kept.count + lent.count }

    /// Lets OpenSSL read received bytes in place during `body`, and keeps a copy of the rest. Returns false, and does
    /// nothing, if too many wait already.
    func receive(_ bytes: UnsafeRawBufferPointer, during body: () -> Void = {}) -> Bool {
        guard kept.count + bytes.count <= Self.maximumWaiting else { return false }
        lent = bytes
        body()
        kept.append(exchange(&lent, with: UnsafeRawBufferPointer(start: nil, count: 0)))
        return true
    }

    /// Returns how many bytes were copied; nil if none wait.
    private func read(into buffer: UnsafeMutableRawBufferPointer) -> Int? {
        let source = kept.isEmpty ? lent : UnsafeRawBufferPointer(kept.readable)
        guard !source.isEmpty else { return nil }
        let count = min(buffer.count, source.count)
        buffer.copyMemory(from: UnsafeRawBufferPointer(rebasing: source[..<count]))
        if kept.isEmpty { lent = UnsafeRawBufferPointer(rebasing: lent[count...]) } else { kept.consume(count) }
        return count
    }

    /// Returns how many bytes the socket took, -1 if the connection is gone, and nil if the socket takes none now.
    private func write(_ bytes: UnsafeRawBufferPointer) -> Int? {
        let count = send(descriptor, bytes.baseAddress, bytes.count, Int32(MSG_NOSIGNAL | (hasMore ? MSG_MORE : 0)))
        guard count >= 0 else { return errno == EAGAIN || errno == EINTR ? nil : -1 }
        bytesSent += count
        return count
    }

    // MARK: - OpenSSL's side

    /// A `BIO` that the caller has to free while this object is alive; nil if there is no memory.
    func makeBIO() -> OpaquePointer? {
        guard let method = Self.method, let bio = library.BIO_new(method) else { return nil }
        library.BIO_set_data(bio, Unmanaged.passUnretained(self).toOpaque())
        return bio
    }

    /// The callbacks, as BIO_meth_new(3) describes them. Nothing changes the table once it is made.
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
        // BIO_CTRL_FLUSH succeeds, and no other command is supported.
        _ = library.BIO_meth_set_ctrl(method) { _, command, _, _ in command == 11 ? 1 : 0 }
        return method
    }()

    /// BIO_FLAGS_SHOULD_RETRY with BIO_FLAGS_READ or BIO_FLAGS_WRITE.
    private enum Retry: Int32 { case reading = 0x9, writing = 0xa }

    /// Runs a callback on the wire of a `BIO`. If it returns nil, OpenSSL is told to try again later.
    private static func transfer(_ bio: OpaquePointer?, _ retry: Retry, _ body: (TLSWire) -> Int?) -> Int32 {
        guard let library = try? OpenSSL.shared.get(), let wire = library.BIO_get_data(bio) else { return -1 }
        library.BIO_clear_flags(bio, Retry.reading.rawValue | Retry.writing.rawValue)
        if let count = body(Unmanaged<TLSWire>.fromOpaque(wire).takeUnretainedValue()) { return Int32(count) }
        library.BIO_set_flags(bio, retry.rawValue)
        return -1
    }
}
