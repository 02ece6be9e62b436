import CRDT
import Engine
import Gossip
import Transport

/// The protocol by which a node copies blobs from a peer, one at a time on each `BulkConnection`.
///
///     request  = digest (32 bytes), maximum size (8 bytes, little-endian)
///     response = part with the BlobHeader, one part for each chunk
///     part     = length (4 bytes, little-endian), bytes
///
/// A blob above the maximum size gets only its header. A sender that lacks the file's key sends only a part with its id.
/// An empty part ends the response early: the sender has no intact copy. Chunks travel decrypted, inside the connection's
/// TLS session, because the receiver checks the digest and encrypts its file with a key of its own.
enum BlobTransfer {
    private static let requestBytes = 40
    private static let keyIDBytes = 4
    private static let lengthBytes = 4

    /// Responds to requests, and throws when the connection has ended.
    static func serve(_ connection: BulkConnection, from directory: BlobDirectory) throws {
        var buffer: [UInt8] = []
        func send(part: some Collection<UInt8>) throws {
            buffer.removeAll(keepingCapacity: true)
            buffer.append(littleEndian: UInt32(part.count))
            buffer += part
            try connection.send(buffer)
        }
        try connection.begin()
        while true {
            do {
                let request = try connection.receive(count: requestBytes)
                var cursor = ByteCursor(0..<requestBytes)
                let reader = try directory.open(try BlobDigest(&cursor, request.span.bytes))
                // This reveals a missing key before the response begins.
                _ = try reader.chunk(0)
                try send(part: reader.header.encoded())
                guard try cursor.u64(request.span.bytes) >= reader.header.info.size else { continue }
                for index in 0..<reader.layout.chunkCount { try send(part: try reader.chunk(index)) }
            } catch BlobError.keyMissing(let id) {
                try send(part: withUnsafeBytes(of: id.rawValue.littleEndian) { Array($0) })
            } catch BlobError.missing, BlobError.damaged {
                try send(part: [])
            }
        }
    }

    /// Copies a blob into a synced draft.
    ///
    /// - Throws: A `BlobError` for a failure at this node, and a `BlobFailure` if the peer cannot supply the blob within
    ///   the limits. Other errors mean that the connection has failed.
    static func fetch(
        _ digest: BlobDigest, from peer: BulkPool.Target, _ limits: FetchLimits, _ pool: BulkPool,
        into directory: BlobDirectory
    ) throws -> (BlobDraft, BlobInfo) {
        var request = digest.bytes
        request.append(littleEndian: UInt64(limits.maximumBytes))
        let (connection, length) = try pool.request(request, to: peer, receiving: lengthBytes, waitMs: limits.windowMs)
        let response: Result<BlobWriter, BlobFailure>
        do {
            let first = try part(ofLength: length, limit: BlobHeader.maximumBytes, connection)
            response = try receive(after: first, connection, limits, into: directory)
        } catch {
            if connection.isOverdue { throw BlobFailure.tooSlow }
            throw error
        }
        pool.release(connection, to: peer)
        let writer = try response.get()
        let info = try writer.finish()
        guard info.digest == digest else { throw BlobFailure.notFound }
        try writer.sync()
        return (writer.draft, info)
    }

    /// Receives the rest of a response. The connection can be used again unless this throws.
    private static func receive(
        after first: [UInt8], _ connection: BulkConnection, _ limits: FetchLimits, into directory: BlobDirectory
    ) throws -> Result<BlobWriter, BlobFailure> {
        guard !first.isEmpty else { return .failure(.notFound) }
        var cursor = ByteCursor(0..<first.count)
        if first.count == keyIDBytes { return .failure(.keyMissing(ClusterKey.ID(try cursor.u32(first.span.bytes)))) }
        let header = try BlobHeader(&cursor, first.span.bytes)
        let size = header.info.size
        guard size <= limits.maximumBytes else { return .failure(.tooLarge) }
        let writer = try directory.makeWriter(owner: header.info.owner, mediaType: header.mediaType, expectedSize: size)
        var windowEnd = FetchLimits.windowBytes
        while writer.size < size {
            if writer.size >= windowEnd {
                windowEnd += FetchLimits.windowBytes
                connection.limitWaiting(toMs: limits.windowMs)
            }
            let limit = min(size - writer.size, BlobLayout.chunkBytes)
            let chunk = try part(ofLength: try connection.receive(count: lengthBytes), limit: limit, connection)
            guard !chunk.isEmpty else { return .failure(.notFound) }
            try writer.append(chunk.span.bytes)
        }
        return .success(writer)
    }

    private static func part(ofLength length: [UInt8], limit: Int, _ connection: BulkConnection) throws -> [UInt8] {
        var cursor = ByteCursor(0..<lengthBytes)
        let count = Int(try cursor.u32(length.span.bytes))
        guard count <= limit else { throw DecodeError.tooLong(limit: limit) }
        return try connection.receive(count: count)
    }
}
