import CRDT
import Engine
import Gossip
import JSON
import Transport

/// The properties of a blob. They are stored in its file, and travel with each copy.
struct BlobHeader: Equatable, Sendable {
    /// The highest `--blob-size`. A peer that announces more is faulty, and must not make this node's disk seem full.
    static let maximumSize = 3 << 30
    /// The size limit of an encoded header, which also covers the fields that `BlobLayout` adds.
    static let maximumBytes = 4_096

    var info: BlobInfo
    let mediaType: String

    /// The digest and the size have fixed widths, so a writer knows the header's length before it knows them.
    func encoded() -> [UInt8] {
        var out = info.digest.bytes
        out.append(littleEndian: UInt64(info.size))
        out.append(text: info.owner.key.text)
        out.append(text: mediaType)
        return out
    }
}

extension BlobHeader {
    init(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let (digest, size) = (try BlobDigest(&cursor, bytes), try cursor.u64(bytes))
        guard size <= Self.maximumSize else { throw .badValue(field: "size") }
        let owner = Owner(key: Name(try cursor.text(bytes, limit: Self.maximumBytes)))
        info = BlobInfo(digest: digest, size: Int(size), owner: owner)
        mediaType = try cursor.text(bytes, limit: Self.maximumBytes)
    }
}

/// The format of one blob file (docs/internals/store.md, "Blob files").
///
///     file   = magic, salt (16), has key (1), key id (4), BlobHeader, checksum (8), chunk…
///     chunk  = up to 128 KiB of contents, AES-GCM tag (16, only with a key), checksum (8)
///
/// Each chunk can be checked alone, so a range is read without the rest of the file. Its checksum is seeded with the
/// file's random salt and the chunk's index, so it is valid at no other place. It covers the encrypted bytes, so a backup
/// can be checked without the keys. The salt also gives each file its own key, for which the index is a unique nonce.
struct BlobLayout: Equatable, Sendable {
    static let chunkBytes = 128 << 10
    static let checksumBytes = 8
    private static let saltBytes = 16
    /// The last byte is the version of the format.
    private static let magic = Array("hyphabl1".utf8)

    var header: BlobHeader
    /// The data key from which the file's key is derived; nil for plain text.
    let keyID: ClusterKey.ID?
    private let salt: [UInt8]
    /// The offset of the first chunk.
    private(set) var start = 0

    /// The layout of a new file.
    init(_ header: BlobHeader, keyID: ClusterKey.ID?) {
        (self.header, self.keyID, salt) = (header, keyID, SystemCipher.randomBytes(Self.saltBytes))
        start = encoded().count
    }

    /// Decodes the first bytes of a file.
    init(decoding bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard bytes.extracting(try cursor.take(Self.magic.count)).array == Self.magic else {
            throw .badValue(field: "format")
        }
        salt = bytes.extracting(try cursor.take(Self.saltBytes)).array
        let (hasKey, id) = (try cursor.u8(bytes) != 0, try cursor.u32(bytes))
        keyID = hasKey ? ClusterKey.ID(id) : nil
        header = try BlobHeader(&cursor, bytes)
        let checksum = XXH64.hash(bytes.extracting(0..<cursor.offset))
        guard try cursor.u64(bytes) == checksum else { throw .badChecksum }
        start = cursor.offset
    }

    /// The bytes before the first chunk.
    func encoded() -> [UInt8] {
        var out = Self.magic + salt
        out.append(keyID == nil ? 0 : 1)
        out.append(littleEndian: keyID?.rawValue ?? 0)
        out += header.encoded()
        let checksum = XXH64.hash(out.span.bytes)
        out.append(littleEndian: checksum)
        return out
    }

    private var trailerBytes: Int { Self.checksumBytes + (keyID == nil ? 0 : MessageKey.tagBytes) }
    var chunkCount: Int { (header.info.size + Self.chunkBytes - 1) / Self.chunkBytes }
    var fileBytes: Int { start + header.info.size + chunkCount * trailerBytes }

    /// The place of a chunk in the file, including its tag and checksum.
    func range(ofChunk index: Int) -> Range<Int> {
        let stride = Self.chunkBytes + trailerBytes
        return start + index * stride..<min(start + (index + 1) * stride, fileBytes)
    }

    func checksum(ofChunk index: Int, _ stored: RawSpan) -> UInt64 {
        XXH64.hash(stored, seed: XXH64.hash(salt.span.bytes, seed: UInt64(index)))
    }

    /// The file's key; nil for plain text, or if the ring lacks it. Keys that were dropped still decrypt.
    func key(in ring: KeyRing?) throws(BlobError) -> MessageKey? {
        guard let keyID, let content = ring?.dataKey(keyID)?.secret else { return nil }
        let library = try OpenSSL.forBlobs()
        return MessageKey(library, key: library.derive(content, salt: salt, for: "hypha blob 1"))
    }
}
