/// A text that is no value of its flag.
package struct BadValue: Error, Equatable {
    /// What would be a value, to follow the word "expected".
    let expected: String
    /// What was probably meant.
    var nearest: String?

    package init(expected: String, nearest: String? = nil) { (self.expected, self.nearest) = (expected, nearest) }
}

/// What help shows of one flag.
package struct FlagRow: Equatable {
    /// The name without dashes.
    package let name: String
    /// What stands for the value in help; empty for a flag without one.
    let placeholder: String
    /// One sentence without its full stop.
    let summary: String
    /// The default, as a person would write it; empty if there is none.
    let fallback: String
    /// The flag may be given more than once, or with several values between commas.
    var isList = false
    /// Help leaves the flag out: it is for Hypha's own use.
    var isHidden = false
    /// A `HYPHA_…` variable or a line of a file may give the value, too.
    package let hasVariable: Bool

    /// `HYPHA_MAX_SKEW` for `--max-skew`.
    package var variable: String {
        let upper = name.utf8.map { $0 == UInt8(ascii: "-") ? UInt8(ascii: "_") : $0 & 0b1101_1111 }
        return "HYPHA_" + String(decoding: upper, as: UTF8.self)
    }

    /// The summary, with what else there is to know: `Where clients connect; repeatable (default: 127.0.0.1:5000)`.
    var meaning: String {
        summary + (isList ? "; repeatable" : "") + (fallback.isEmpty ? "" : " (default: \(fallback))")
    }

    /// The words that the flag takes, if it is a choice.
    var choices: [String] {
        let words = placeholder.split(separator: "|").map { String($0) }
        return words.count > 1 ? words : []
    }

    /// `--http HOST:PORT`, as help and messages show it.
    var usage: String { placeholder.isEmpty ? "--\(name)" : "--\(name) \(placeholder)" }
}

/// One flag of a command: its row in the help, and how its text becomes a value.
package struct Flag<Settings> {
    package let row: FlagRow
    /// Stores one value. The first value of a list replaces the default.
    let store: (_ text: String, _ isFirst: Bool, inout Settings) throws(BadValue) -> Void

    /// A flag with one value. If it is given twice, the last value counts.
    package static func value<Value>(
        _ name: String, _ placeholder: String, _ path: WritableKeyPath<Settings, Value>, _ summary: String,
        default fallback: String = "", variable: Bool = true,
        _ read: @escaping (String) throws(BadValue) -> Value
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: placeholder, summary: summary, fallback: fallback, hasVariable: variable)
        return Flag(row: row) { (text, _, settings) throws(BadValue) in settings[keyPath: path] = try read(text) }
    }

    /// A flag that may be given more than once. With `splits`, commas separate values, too.
    package static func list<Value>(
        _ name: String, _ placeholder: String, _ path: WritableKeyPath<Settings, [Value]>, _ summary: String,
        default fallback: String = "", variable: Bool = true, splits: Bool = true,
        _ read: @escaping (String) throws(BadValue) -> Value
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: placeholder, summary: summary, fallback: fallback, isList: true,
            hasVariable: variable)
        return Flag(row: row) { (text, isFirst, settings) throws(BadValue) in
            var values: [Value] = isFirst ? [] : settings[keyPath: path]
            let parts = splits ? text.split(separator: ",", omittingEmptySubsequences: false) : [text[...]]
            for part in parts { values.append(try read(trimmed(part))) }
            settings[keyPath: path] = values
        }
    }

    /// A flag without a value. As a variable or in a file it is `true` or `false`.
    package static func toggle(
        _ name: String, _ path: WritableKeyPath<Settings, Bool>, _ summary: String, hidden: Bool = false,
        variable: Bool = true
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: "", summary: summary, fallback: "", isHidden: hidden, hasVariable: variable)
        return Flag(row: row) { (text, _, settings) throws(BadValue) in
            switch text {
            case "true", "1", "yes": settings[keyPath: path] = true
            case "false", "0", "no": settings[keyPath: path] = false
            default: throw BadValue(expected: "true or false")
            }
        }
    }
}

/// A word that a command needs besides its flags, such as a directory.
package struct Operand<Settings> {
    /// What stands for the word in help, for example `DIR`.
    let placeholder: String
    /// One sentence without its full stop.
    let summary: String
    let path: WritableKeyPath<Settings, String>
    /// The command does something without the word, too.
    let isOptional: Bool

    package init(
        _ placeholder: String, _ path: WritableKeyPath<Settings, String>, _ summary: String, isOptional: Bool = false
    ) {
        (self.placeholder, self.path, self.summary, self.isOptional) = (placeholder, path, summary, isOptional)
    }

    /// `DIR`, or `[DIR]` if it may be left out.
    var usage: String { isOptional ? "[\(placeholder)]" : placeholder }
}

/// The candidate that was probably meant by `text`: one that is few edits away, or a longer word that begins with it.
package func nearest(to text: String, in candidates: [String]) -> String? {
    let allowed = max(1, text.count / 3)
    let best = candidates.map { (edits(from: text, to: $0), $0) }.min { $0.0 < $1.0 }
    if let best, best.0 <= allowed { return best.1 }
    return text.count >= 2 ? candidates.first { $0.hasPrefix(text) } : nil
}

/// How many letters must be inserted, removed, changed or swapped with their neighbour to make `b` of `a` (optimal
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

/// `text` without spaces, tabs and carriage returns at either end.
func trimmed(_ text: some StringProtocol) -> String {
    let isBlank = { (byte: UInt8) in byte == 0x20 || byte == 0x09 || byte == 0x0d }
    let bytes = Array(text.utf8)
    guard let first = bytes.firstIndex(where: { !isBlank($0) }), let last = bytes.lastIndex(where: { !isBlank($0) })
    else { return "" }
    return String(decoding: bytes[first...last], as: UTF8.self)
}
