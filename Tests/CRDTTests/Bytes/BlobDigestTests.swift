import Testing

@testable import CRDT

struct BlobDigestTests {
    private static let digest = BlobDigest(bytes: Array(0..<32))

    private func references(_ text: String) -> [BlobDigest] {
        let bytes = Array(text.utf8)
        return BlobDigest.references(in: bytes.span.bytes)
    }

    @Test("A digest has one spelling")
    func text() {
        let hex = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"
        #expect(Self.digest.hex == hex)
        #expect(BlobDigest("sha256:\(hex)")?.bytes == Array(0..<32))
        for bad in [hex, "sha256:\(hex.uppercased())", "sha256:\(hex)0", "sha256:\(hex.dropLast())", ""] {
            #expect(BlobDigest(bad) == nil)
        }
    }

    @Test("A reference is found at every offset, and not in a text that is cut off")
    func offsets() {
        let field = "\"$blob\" :\n\"\(Self.digest)"
        for offset in 0..<200 {
            #expect(references(String(repeating: " ", count: offset) + field + "\"") == [Self.digest])
        }
        for count in 0..<field.count {
            #expect(references(String(repeating: " ", count: 80) + field.prefix(count)) == [])
        }
    }

    @Test("A digest in a string, in an array or under another name is no reference")
    func lookalikes() {
        let name = Self.digest
        #expect(references(#"{"text":"{\"$blob\":\"\#(name)\"}"}"#) == [])
        #expect(references(#"{"a\"$blob":"\#(name)"}"#) == [])
        #expect(references(#"["$blob","\#(name)"]"#) == [])
    }

    @Test("A map reports the references of the writes that win, and of the values that it frees")
    func changes() throws {
        var map = DocumentMap()
        func stamp(_ time: UInt64) -> HybridTimestamp { HybridTimestamp(time: time, replica: ReplicaID(1)) }
        func apply(_ changes: [DocumentMap.Change], at time: UInt64) throws -> [DocumentMap.ReferenceChange]? {
            var put: [UInt8] = []
            DocumentMap.encode("a/b", changes, into: &put)
            map.referenceChanges = []
            try map.apply(put.span.bytes, at: stamp(time))
            return map.referenceChanges
        }
        let set = DocumentMap.Change.set(field: "f", value: Array(#"{"$blob":"\#(Self.digest)"}"#.utf8))
        #expect(try apply([.create, set], at: 2) == [.added(Self.digest, by: nil, at: stamp(2))])
        #expect(try apply([set], at: 1) == [])
        #expect(try apply([.unset(field: "f")], at: 3) == [.removed(Self.digest, by: nil)])
        #expect(try apply([set], at: 4) == [.added(Self.digest, by: nil, at: stamp(4))])
        #expect(try apply([.remove], at: 5) == [.removed(Self.digest, by: nil)])
    }
}
