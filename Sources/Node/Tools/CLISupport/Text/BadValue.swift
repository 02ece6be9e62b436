/// The error for an invalid flag value.
package struct BadValue: Error, Equatable {
    /// A description of the valid values, to follow the word "expected".
    package let expected: String
    /// A suggested correction.
    package var nearest: String?

    package init(expected: String, nearest: String? = nil) { (self.expected, self.nearest) = (expected, nearest) }
}

/// Suggests a correction for `text`: a candidate within a few edits, or a longer one that starts with `text`.
package func nearest(to text: String, in candidates: [String]) -> String? {
    let allowed = max(1, text.count / 3)
    let best = candidates.map { (edits(from: text, to: $0), $0) }.min { $0.0 < $1.0 }
    if let best, best.0 <= allowed { return best.1 }
    return text.count >= 2 ? candidates.first { $0.hasPrefix(text) } : nil
}

/// The edit distance between `a` and `b`, counting insertions, deletions, substitutions and adjacent swaps (optimal
/// string alignment).
package func edits(from a: String, to b: String) -> Int {
    let (a, b) = (Array(a.utf8.prefix(64)), Array(b.utf8.prefix(64)))
    guard !a.isEmpty, !b.isEmpty else { return a.count + b.count }
    var older: [Int] = []
    var previous = Array(0...b.count)
    for i in 1...a.count {
        var row = [i]
        for j in 1...b.count {
            let change = previous[j - 1] + (a[i - 1] == b[j - 1] ? 0 : 1)
            var least = min(change, previous[j] + 1, row[j - 1] + 1)
            if i > 1, j > 1, a[i - 1] == b[j - 2], a[i - 2] == b[j - 1] { least = min(least, older[j - 2] + 1) }
            row.append(least)
        }
        (older, previous) = (previous, row)
    }
    return previous[b.count]
}

/// `text` without spaces, tabs and line breaks at either end.
package func trimmed(_ text: some StringProtocol) -> String {
    let isBlank = { (byte: UInt8) in byte == 0x20 || byte == 0x09 || byte == 0x0a || byte == 0x0d }
    let bytes = Array(text.utf8)
    guard let first = bytes.firstIndex(where: { !isBlank($0) }), let last = bytes.lastIndex(where: { !isBlank($0) })
    else { return "" }
    return String(decoding: bytes[first...last], as: UTF8.self)
}
