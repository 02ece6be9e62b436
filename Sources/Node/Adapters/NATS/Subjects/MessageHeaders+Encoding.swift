import CRDT
import ServiceKit

extension MessageHeaders {
    /// Encodes the header block (NATS ADR-4). Fields with invalid names are omitted, and control characters in values
    /// become spaces.
    package func encoded() -> [UInt8] {
        var out = Array("NATS/1.0\(status.isEmpty ? "" : " ")".utf8)
        out += status.utf8.map { max($0, 0x20) }
        finishBlock(&out)
        return out
    }

    /// Appends the fields and the end of the block after a line that has no line end yet.
    func finishBlock(_ out: inout [UInt8]) {
        for (name, value) in fields
        where !name.isEmpty && name.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && $0 != 0x3a }) {
            out.append(constant: "\r\n")
            out += name.utf8
            out.append(constant: ": ")
            out += value.utf8.lazy.map { max($0, 0x20) }
        }
        out.append(constant: "\r\n\r\n")
    }
}
