import CRDT
import JSON

/// A client-supplied vector for a text, as stored in a document: the hash of the text (XXH64, 8 bytes), then the
/// components as 32-bit floats, all little-endian. Two clients may change a text concurrently, so the hash shows
/// whether the vector belongs to the winning text.
package enum Embedding {
    /// The allowed number of dimensions.
    static let dimensions = 1...4_096
    /// The name of the field in a document.
    package static let field = "embedding"

    /// The JSON type of a vector in a request.
    package static let type = JSONType<[Double]>.list(of: .number, count: dimensions).converting(
        read: { numbers -> [Float] in
            let vector = numbers.map { Float($0) }
            guard vector.allSatisfy(\.isFinite) else { throw NodeError.invalid("expected numbers within ±3.4e38") }
            guard VectorIndex.unit(vector) != nil else {
                throw NodeError.invalid("a zero vector has no direction; leave it out instead")
            }
            return vector
        }, write: { $0.map { Double($0) } })

    /// Encodes a vector and the hash of its text for storage.
    package static func encoded(_ vector: [Float], of text: String) -> [UInt8] {
        var out: [UInt8] = []
        func append(_ word: UInt64, bytes: Int) {
            for byte in 0..<bytes { out.append(UInt8(truncatingIfNeeded: word >> (8 * UInt64(byte)))) }
        }
        append(hash(text), bytes: 8)
        for value in vector { append(UInt64(value.bitPattern), bytes: 4) }
        return out
    }

    /// Decodes a stored vector; nil if it is malformed or belongs to another text.
    package static func decoded(_ bytes: [UInt8], of text: String) -> [Float]? {
        func word(_ at: Int, bytes count: Int) -> UInt64 {
            (0..<count).reduce(0) { $0 | UInt64(bytes[at + $1]) << (8 * UInt64($1)) }
        }
        guard bytes.count >= 12, bytes.count % 4 == 0, dimensions.contains(bytes.count / 4 - 2),
            word(0, bytes: 8) == hash(text)
        else { return nil }
        return stride(from: 8, to: bytes.count, by: 4).map {
            Float(bitPattern: UInt32(truncatingIfNeeded: word($0, bytes: 4)))
        }
    }

    private static func hash(_ text: String) -> UInt64 { XXH64.hash(Array(text.utf8).span.bytes) }
}
