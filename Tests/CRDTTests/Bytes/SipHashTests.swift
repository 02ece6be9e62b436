import CRDT
import Testing

@Test(
    "SipHash-1-3 matches CPython's implementation",
    arguments: [
        ("orders", 0x52ad_b308_ec5c_4bb4), ("12345678", 0x3489_9824_3056_0a87),
        ("hypha.dead_letters.g", 0xf799_9fa7_00bf_7a6d),
    ] as [(String, UInt64)])
func sipHashVectors(text: String, expected: UInt64) {
    #expect(SipHash.hash(Array(text.utf8).span.bytes, key: 0) == expected)
}
