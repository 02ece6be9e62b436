import CRDT
import JSON

extension Engine {
    /// The grant that a caller lacks, besides `read topic`, to see the events on one topic; nil if there is none.
    package func missingGrant(toRead topic: String, _ caller: Caller) -> String? {
        let text = JSONText.canonical(topic)
        guard let grants = caller.grants, let report = declarations.report(on: text.span.bytes) else { return nil }
        var name = report.name
        if let start = report.nameStart {
            name = Array(
                text[start..<(report.isSegment ? AddressPattern.segmentEnd(text.span.bytes, from: start) : text.count)])
        }
        guard let name else {
            return grants.allows(.read, report.kind, all: .everything) ? nil : "read \(report.kind) >"
        }
        return grants.allows(.read, report.kind, name.span.bytes)
            ? nil : "read \(report.kind) \(String(decoding: name, as: UTF8.self).shown)"
    }
}
