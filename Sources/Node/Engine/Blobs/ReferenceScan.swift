import CRDT
import JSON

/// Finds the references in a client's JSON, which may spell any character as an escape.
///
/// Nodes count references by searching stored bytes for the plain spelling. A parser would also take `"\u0024blob"` for
/// one, so readers would follow a reference that nothing has checked or counted. Such a spelling is therefore refused.
package enum ReferenceScan {
    /// The length of `\u0024`.
    private static var escapeBytes: Int { 6 }

    /// A fast test that is false for most text without a reference. Every spelling of one has `$` or `\u0024`, so it
    /// looks for a dollar sign, and for a backslash four bytes before a `2`.
    package static func mayFind(in json: RawSpan) -> Bool {
        json.withUnsafeBytes { text in
            // No reference begins in the last four bytes.
            let last = text.count &- 36
            guard let base = text.baseAddress, last >= 0 else { return text.contains(UInt8(ascii: "$")) }
            typealias Lanes = SIMD16<UInt8>
            typealias Mask = SIMDMask<Lanes.MaskStorage>
            @inline(__always) func has(_ letter: Unicode.Scalar, _ at: Int) -> Mask {
                base.loadUnaligned(fromByteOffset: at, as: Lanes.self) .== Lanes(repeating: UInt8(ascii: letter))
            }
            @inline(__always) func matches(_ at: Int) -> Mask { has("$", at) .| (has("\\", at) .& has("2", at &+ 4)) }
            @inline(__always) func block(_ at: Int) -> Mask { matches(at) .| matches(at &+ 16) }
            var (seen, at) = (block(last), 0)
            while at < last {
                seen .|= block(at)
                at &+= 32
            }
            let halves = unsafeBitCast(seen, to: SIMD2<UInt64>.self)
            return halves.x | halves.y != 0
        }
    }

    /// The distinct blobs that the text refers to, in order. It may consist of several lines of JSON.
    ///
    /// - Throws: 400 for a reference that has an escape or a malformed digest.
    static func digests(in json: RawSpan) throws(NodeError) -> [BlobDigest] {
        guard mayFind(in: json) else { return [] }
        let candidates = BlobDigest.candidates(in: json)
        if let plain = unescaped(json) {
            guard BlobDigest.candidates(in: plain.span.bytes) == candidates else {
                throw .invalid(field: "$blob", "write this key and its digest without escapes")
            }
        }
        guard !candidates.contains(nil) else {
            throw .invalid(
                field: "$blob", "expected sha256: and 64 lowercase hexadecimal digits, as POST /api/blobs returns")
        }
        return Set(candidates.compactMap { $0 }).sorted()
    }

    /// A copy in which the characters that a reference can have are not escaped; nil if none of them is.
    private static func unescaped(_ json: RawSpan) -> [UInt8]? {
        json.withUnsafeBytes { text in
            var (plain, copied, next) = ([UInt8](), 0, 0)
            while next < text.count, let at = text[next...].firstIndex(of: UInt8(ascii: "\\")) {
                // The escaped character may be another backslash.
                next = at + 2
                guard let character = referenceCharacter(escapedAt: at, in: text) else { continue }
                plain += text[copied..<at]
                plain.append(character)
                copied = at + escapeBytes
            }
            return copied == 0 ? nil : plain + text[copied...]
        }
    }

    private static func referenceCharacter(escapedAt at: Int, in text: UnsafeRawBufferPointer) -> UInt8? {
        guard at + escapeBytes <= text.count, text[at...].starts(with: #"\u00"#.utf8),
            let high = JSONScanner.digit(text[at + 4]), let low = JSONScanner.digit(text[at + 5])
        else { return nil }
        let character = UInt8(high << 4 | low)
        switch Unicode.Scalar(character) {
        case "$", ":", "0"..."9", "a"..."z": return character
        default: return nil
        }
    }
}
