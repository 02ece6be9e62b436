import Kit

extension MessageHeaders {
    /// Encodes the header block (NATS ADR-4). Fields with invalid names are omitted, and control characters in values
    /// become spaces.
    ///
    /// - Parameter original: A block to which the fields are added. By default a new one is started.
    package func encoded(after original: [UInt8] = []) -> [UInt8] {
        var out = original
        while out.last == 10 || out.last == 13 { out.removeLast() }
        if out.isEmpty { out += "NATS/1.0\(status.isEmpty ? "" : " ")".utf8 + status.utf8.map { max($0, 0x20) } }
        for (name, value) in fields
        where !name.isEmpty && name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && $0 != 0x3a }) {
            out += "\r\n\(name): ".utf8
            out += value.utf8.lazy.map { max($0, 0x20) }
        }
        return out + "\r\n\r\n".utf8
    }
}
