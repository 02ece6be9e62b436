import CRDT
import Engine
import Transport

/// The protocol by which a node copies blobs from a peer, one at a time on each `BulkConnection`.
///
///     request  = digest (32 bytes)
///     response = part with the BlobHeader, one part for each chunk
///     part     = length (4 bytes, little-endian), bytes
///
/// An empty part ends the response early: the sender has no intact copy. Chunks travel decrypted, inside the connection's
/// TLS session, because the receiver checks the digest and encrypts its file with a key of its own.
enum BlobTransfer {
    private static let digestBytes = 32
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
                let reader = try directory.open(BlobDigest(bytes: try connection.receive(count: digestBytes)))
                try send(part: reader.header.encoded())
                for index in 0..<reader.layout.chunkCount { try send(part: try reader.chunk(index)) }
            } catch BlobError.missing, BlobError.damaged {
                try send(part: [])
            }
        }
    }

    /// Copies a blob into a synced draft. Returns nil if the peer has no intact copy.
    ///
    /// - Throws: A `BlobError` for a failure at this node. Other errors are due to the peer or the network.
    static func fetch(
        _ digest: BlobDigest, from peer: BulkPool.Target, _ pool: BulkPool, into directory: BlobDirectory
    ) throws -> (BlobDraft, BlobInfo)? {
        let (connection, length) = try pool.request(digest.bytes, to: peer, receiving: lengthBytes)
        let first = try part(ofLength: length, limit: BlobHeader.maximumBytes, connection)
        let writer = first.isEmpty ? nil : try receive(after: first, connection, into: directory)
        pool.release(connection, to: peer)
        guard let writer, case let info = try writer.finish(), info.digest == digest else { return nil }
        try writer.sync()
        return (writer.draft, info)
    }

    /// Receives the chunks that follow a header; nil if the response ends early.
    private static func receive(
        after encoded: [UInt8], _ connection: BulkConnection, into directory: BlobDirectory
    ) throws -> BlobWriter? {
        var cursor = ByteCursor(0..<encoded.count)
        let header = try BlobHeader(&cursor, encoded.span.bytes)
        let size = header.info.size
        let writer = try directory.makeWriter(owner: header.info.owner, mediaType: header.mediaType, expectedSize: size)
        while writer.size < size {
            let limit = min(size - writer.size, BlobLayout.chunkBytes)
            let chunk = try part(ofLength: try connection.receive(count: lengthBytes), limit: limit, connection)
            guard !chunk.isEmpty else { return nil }
            try writer.append(chunk.span.bytes)
        }
        return writer
    }

    private static func part(ofLength length: [UInt8], limit: Int, _ connection: BulkConnection) throws -> [UInt8] {
        var cursor = ByteCursor(0..<lengthBytes)
        let count = Int(try cursor.u32(length.span.bytes))
        guard count <= limit else { throw DecodeError.tooLong(limit: limit) }
        return try connection.receive(count: count)
    }
}
