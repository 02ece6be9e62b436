import JSON

/// The headers of a publish-subscribe message.
///
/// On the wire they are a block of a version line, `name: value` lines and an empty line. Parsing loses the exact
/// spacing and any bytes that are not UTF-8, so code that forwards a client's headers must keep the original block.
package struct MessageHeaders: Sendable {
    /// The rest of the first line, such as `503`. It is written, but not parsed.
    package var status = ""
    package var fields: [(name: String, value: String)] = []

    package init(status: String = "", _ fields: [(name: String, value: String)] = []) {
        (self.status, self.fields) = (status, fields)
    }

    /// Parses as leniently as any client might, so that a check of a header cannot be bypassed: a lone CR or LF ends a
    /// line, and white space around names and values is removed.
    package init(block: [UInt8]) {
        func text(_ bytes: ArraySlice<UInt8>) -> String {
            var bytes = bytes.drop { $0 <= 0x20 }
            while bytes.last.map({ $0 <= 0x20 }) == true { bytes.removeLast() }
            let text = String(decoding: bytes, as: UTF8.self)
            return CombiningMarks.streamSafe(text) ?? text
        }
        for line in block.split(whereSeparator: { $0 == 10 || $0 == 13 }) {
            guard let colon = line.firstIndex(of: UInt8(ascii: ":")) else { continue }
            fields.append((text(line[..<colon]), text(line[(colon + 1)...])))
        }
    }

    /// The values of a header, by its lower-case name.
    package func values(_ name: String) -> [String] {
        fields.filter { $0.name.utf8.count == name.utf8.count && $0.name.lowercased() == name }.map(\.value)
    }
}
