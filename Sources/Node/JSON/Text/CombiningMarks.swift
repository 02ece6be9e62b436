/// Counts consecutive combining marks, which Unicode calls non-starters.
///
/// Swift normalizes a `String` to compare or hash it, which takes quadratic time in the length of such a run. JSON
/// strings are therefore limited to short runs, as in the Stream-Safe Text Format (Unicode Standard Annex #15, section
/// 13).
package struct CombiningMarks {
    /// The maximum length of a run. No language needs more than a few marks.
    package static let maximum = 64

    private var count = 0

    /// Counts the next scalar of a text. Returns false if it makes the run too long.
    mutating func admit(_ scalar: UInt32) -> Bool {
        count = Self.isNonStarter(scalar) ? count + 1 : 0
        return count <= Self.maximum
    }

    private static func isNonStarter(_ scalar: UInt32) -> Bool {
        switch scalar {
        // Large blocks without marks are not looked up: Latin, Greek, Cyrillic, CJK, Hangul and emoji.
        case ..<0x300, 0x370..<0x483, 0x309b..<0xa66f, 0xac00..<0xfb1e, 0x1f000...: false
        // These Tibetan vowel signs have combining class 0, but decompose into combining marks, so they count too.
        case 0xf73, 0xf75, 0xf81: true
        default: Unicode.Scalar(scalar).map { $0.properties.canonicalCombiningClass != .notReordered } ?? false
        }
    }

    /// Whether a UTF-8 text has at most `maximum` combining marks in a row. A text without a byte of 0xCC or above
    /// passes without being decoded, because every mark begins with such a byte.
    package static func areFew(in bytes: RawSpan) -> Bool {
        guard bytes.byteCount > 2 * maximum else { return true }
        return bytes.withUnsafeBytes { !$0.contains { $0 >= 0xcc } || areFew(in: String(decoding: $0, as: UTF8.self)) }
    }

    /// Whether a text has at most `maximum` combining marks in a row.
    package static func areFew(in text: String) -> Bool {
        guard text.utf8.count > 2 * maximum else { return true }
        var marks = CombiningMarks()
        return text.unicodeScalars.allSatisfy { marks.admit($0.value) }
    }

    /// The text with a combining grapheme joiner (U+034F) wherever a run would be too long; nil if it needs none.
    package static func streamSafe(_ text: String) -> String? {
        guard !areFew(in: text) else { return nil }
        var (safe, marks) = (String.UnicodeScalarView(), CombiningMarks())
        for scalar in text.unicodeScalars {
            if !marks.admit(scalar.value) {
                safe.append("\u{34f}")
                marks.count = 1
            }
            safe.append(scalar)
        }
        return String(safe)
    }
}
