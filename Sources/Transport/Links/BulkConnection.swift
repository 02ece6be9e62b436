import Glibc

/// A blocking connection between peers, for transfers that are too large for the event loop's thread.
///
/// It begins as a link, so it has the port, the keys and the handshake limits of links. The dialling end sends `marker`
/// in place of its first frame. The accepting end, which may have sent frames already, responds with `marker` too. All
/// later bytes belong to the caller. `Links` aborts the connection when its key is dropped.
///
/// Use it from only one thread at a time. Only `abort` is thread-safe.
package final class BulkConnection: @unchecked Sendable {
    /// The connection was closed or has stalled, and cannot be used again.
    package struct Broken: Error {}

    /// "bulk" in ASCII. As the length of a frame, it would exceed every limit.
    static let marker: UInt32 = 0x6b6c_7562
    private static let bufferBytes = 64 << 10

    /// The key that authenticated both ends; nil for plaintext.
    package let key: LinkKey?
    /// Nil at the accepting end.
    let dialled: SocketAddress?
    private let socket: FileDescriptor
    private let stream: StreamSocket
    /// Retained because OpenSSL refers to it.
    private let session: LinkStream?
    private let stallMs: Int32
    /// The link's pending output. It must be sent, because the other end may have received a part of a frame.
    private let unsent: [UInt8]
    /// The time that may still be spent waiting for the other end; nil for no limit.
    private var remainingMicroseconds: UInt64?
    /// Whether the connection broke because of `limitWaiting`, although it had not stalled.
    package private(set) var isOverdue = false
    private lazy var buffer = [UInt8](repeating: 0, count: Self.bufferBytes + stream.readAhead)
    /// The part of `buffer` that was received and not returned yet.
    private var unread = 0..<0

    init(
        _ socket: consuming FileDescriptor, _ session: LinkStream?, dialled: SocketAddress?, unsent: [UInt8],
        stallMs: Int32
    ) {
        Socket.set(socket.raw, Int32(IPPROTO_TCP), TCP_USER_TIMEOUT, stallMs)
        if let session { stream = StreamSocket(session.tls) } else { stream = StreamSocket(plain: socket.raw) }
        self.socket = socket
        (self.session, key, self.dialled, self.unsent, self.stallMs) = (session, session?.key, dialled, unsent, stallMs)
    }

    /// Exchanges the markers. Both ends must call this first.
    package func begin() throws(Broken) {
        try send(unsent + withUnsafeBytes(of: Self.marker.littleEndian) { Array($0) })
        guard dialled != nil else { return }
        var skipped = 0
        while true {
            let length = try receive(count: 4).withUnsafeBytes {
                UInt32(littleEndian: $0.loadUnaligned(as: UInt32.self))
            }
            if length == Self.marker { return }
            skipped += 4 + Int(length)
            guard skipped <= 2 * Self.bufferBytes else { throw Broken() }
            _ = try receive(count: Int(length))
        }
    }

    /// Limits the total time that later calls wait for the other end. The wait that exceeds it is the last one.
    package func limitWaiting(toMs limit: UInt64?) { remainingMicroseconds = limit.map { $0 * 1_000 } }

    /// Ends the connection, and interrupts the thread that uses it.
    func abort() { shutdown(socket.raw, Int32(SHUT_RDWR)) }

    package func send(_ bytes: [UInt8]) throws(Broken) {
        guard bytes.withUnsafeBytes({ (try? send($0)) != nil }) else { throw Broken() }
    }

    package func send(_ bytes: UnsafeRawBufferPointer) throws(Broken) {
        var rest = bytes
        while true {
            guard let taken = stream.send(rest) else { throw Broken() }
            rest = UnsafeRawBufferPointer(rebasing: rest[taken...])
            if rest.isEmpty, !stream.hasUnsent { return }
            guard wait(for: POLLOUT) else { throw Broken() }
        }
    }

    /// Receives exactly `count` bytes.
    package func receive(count: Int) throws(Broken) -> [UInt8] {
        var bytes: [UInt8] = []
        bytes.reserveCapacity(count)
        while bytes.count < count {
            if unread.isEmpty { unread = try 0..<fillBuffer() }
            let piece = unread.prefix(count - bytes.count)
            bytes += buffer[piece]
            unread = piece.upperBound..<unread.upperBound
        }
        return bytes
    }

    /// Waits for some plaintext, and returns its size.
    private func fillBuffer() throws(Broken) -> Int {
        while true {
            switch buffer.withUnsafeMutableBytes({ [stream] in stream.receive(into: $0) }) {
            case .bytes(let count): return count
            case .end, .failed: throw Broken()
            case .nothing: guard wait(for: POLLIN) else { throw Broken() }
            }
        }
    }

    /// Returns false if the connection has stalled or is overdue.
    private func wait(for event: Int32) -> Bool {
        isOverdue = remainingMicroseconds == 0
        guard !isOverdue else { return false }
        let start = MonotonicClock.now()
        defer { remainingMicroseconds = remainingMicroseconds.map { $0 - min($0, MonotonicClock.now() - start) } }
        var watched = pollfd(fd: socket.raw, events: Int16(event), revents: 0)
        let count = poll(&watched, 1, stallMs)
        return count > 0 || count < 0 && errno == EINTR
    }
}

/// The bulk connections that other threads still use.
struct BulkConnections {
    private struct Entry { weak var connection: BulkConnection? }

    private var entries: [Entry] = []

    var inboundCount: Int { entries.compactMap(\.connection).count { $0.dialled == nil } }

    mutating func add(_ connection: BulkConnection) {
        entries.removeAll { $0.connection == nil }
        entries.append(Entry(connection: connection))
    }

    func abort(where isAffected: (BulkConnection) -> Bool) {
        for connection in entries.compactMap(\.connection) where isAffected(connection) { connection.abort() }
    }
}
