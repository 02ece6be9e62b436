import CLISupport
import JSON
import Transport

/// The checksum in a file `keys`. A key has no redundancy, so with a changed character it would pass as another valid key.
///
/// The checksum is a comment. It precedes its lines, so that a truncated file still has it. It
/// covers only their words, because secret stores and editors change white space. An operator may add keys before or after them.
package enum KeyChecksum {
    package static let prefix = "# checksum-1 "

    /// The text, preceded by its checksum.
    package static func prepended(to text: String) throws(Problem) -> String {
        try comment(for: lines(of: text)) + "\n" + text
    }

    /// Throws if a checksum does not match. Returns false if there is none, as in a hand-written file.
    @discardableResult
    package static func verify(_ text: String, at path: String) throws(Problem) -> Bool {
        let lines = lines(of: text)
        let starts = lines.indices.filter { lines[$0].hasPrefix(prefix) }
        for (start, end) in zip(starts, starts.dropFirst() + [lines.count]) {
            let count = lines[start].split(separator: " ").last.flatMap { UInt16($0) } ?? 0
            let covered = lines[start..<end].filter { !$0.hasPrefix("#") }.prefix(Int(count))
            guard try lines[start] == comment(for: Array(covered)) else {
                throw .damagedKeys(at: path, "its checksum does not match")
            }
        }
        return !starts.isEmpty
    }

    private static func lines(of text: String) -> [String] {
        text.split(whereSeparator: \.isNewline).map { $0.split(whereSeparator: \.isWhitespace).joined(separator: " ") }
            .filter { !$0.isEmpty }
    }

    private static func comment(for lines: [String]) throws(Problem) -> String {
        let checksum = try OpenSSL.required().mac(Array("hypha keys 1".utf8), Array(lines.joined(separator: "\n").utf8))
        return "\(prefix)\(checksum.hex.prefix(16)) lines \(lines.count)"
    }
}

extension Problem {
    package static func damagedKeys(at path: String, _ reason: String) -> Problem {
        Problem("\(path) is damaged: \(reason); replace it by a saved copy, or by the file `keys` of any member")
    }
}
