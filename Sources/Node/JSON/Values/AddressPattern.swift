import CRDT

/// A pattern of scopes or topics: dot-separated segments, where `*` matches one segment and a final `>` one or more.
package struct AddressPattern: Hashable, Sendable {
    package enum Segment: Hashable, Sendable { case text([UInt8]), any, tail }
    package let segments: [Segment]

    package init(_ segments: [Segment]) { self.segments = segments }

    /// Parses a pattern, given as the contents of a JSON string with minimal escaping. Returns nil if a segment is
    /// empty, or if `>` is not the last segment.
    package init?(_ pattern: [UInt8]) {
        var segments: [Segment] = []
        for part in pattern.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false) {
            guard !part.isEmpty, segments.last != .tail else { return nil }
            switch part {
            case [UInt8(ascii: "*")]: segments.append(.any)
            case [UInt8(ascii: ">")]: segments.append(.tail)
            default: segments.append(.text(Array(part)))
            }
        }
        self.segments = segments
    }

    /// The only address that the pattern matches; nil if it has wildcards.
    package var address: [UInt8]? {
        var text: [UInt8] = []
        for segment in segments {
            guard case .text(let part) = segment else { return nil }
            if !text.isEmpty { text.append(UInt8(ascii: ".")) }
            text += part
        }
        return text
    }

    /// Whether a text is an address: segments between dots, none of them empty or a wildcard.
    package static func isAddress(_ text: RawSpan) -> Bool {
        var at = 0
        while at <= text.byteCount {
            let end = segmentEnd(text, from: at)
            guard end > at else { return false }
            let first = text.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            if end == at + 1, first == UInt8(ascii: "*") || first == UInt8(ascii: ">") { return false }
            at = end + 1
        }
        return true
    }

    /// The pattern's source text.
    package var text: [UInt8] {
        var text: [UInt8] = []
        for (i, segment) in segments.enumerated() {
            if i > 0 { text.append(UInt8(ascii: ".")) }
            switch segment {
            case .text(let part): text += part
            case .any: text.append(UInt8(ascii: "*"))
            case .tail: text.append(UInt8(ascii: ">"))
            }
        }
        return text
    }

    package func matches(_ address: RawSpan) -> Bool {
        var at = 0
        for segment in segments {
            guard at <= address.byteCount else { return false }
            let end = Self.segmentEnd(address, from: at)
            switch segment {
            case .tail: return true
            case .any: break
            case .text(let text): guard address.extracting(at..<end).isEqual(to: text) else { return false }
            }
            at = end + 1
        }
        return at == address.byteCount + 1
    }

    /// The end offset of the segment that starts at `start`.
    package static func segmentEnd(_ address: RawSpan, from start: Int) -> Int {
        var end = start
        while end < address.byteCount, address.unsafeLoad(fromByteOffset: end, as: UInt8.self) != UInt8(ascii: ".") {
            end += 1
        }
        return end
    }
}
