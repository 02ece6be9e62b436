import JSON

/// Finds the template that a path matches, without copying the path.
///
/// The templates form a trie. Its symbols are the bytes of literal segments, and one symbol for each kind of segment. A
/// literal segment is preferred to `{name}`, and that to `{name...}`, which takes as few segments as possible.
struct PathTree: Sendable {
    /// The positions of a template's parameters in a path, which are still percent-encoded.
    typealias Values = InlineArray<4, Range<Int>>

    private enum Symbol {
        /// It precedes the bytes of a literal segment.
        static var literal: UInt16 { 256 }
        static var variable: UInt16 { 257 }
        static var rest: UInt16 { 258 }
    }

    /// An edge of the trie. Nodes are numbered from 0, which is the root, so an empty slot leads to 0.
    private struct Edge {
        var key: UInt32 = 0
        var child: UInt32 = 0
    }

    private static var slotBits: UInt32 { 13 }

    /// A hash table with linear probing, by parent and symbol.
    private var edges = [Edge](repeating: Edge(), count: 1 << slotBits)
    /// For each node, the number of the template that ends there.
    private var templates: [UInt16?] = [nil]
    private var templateCount: UInt16 = 0

    /// Adds a template and returns its number. They count from 0, and templates that differ only in the names of their
    /// parameters have the same one.
    mutating func add(_ template: String) -> Int {
        precondition(template.count { $0 == "{" } <= Values.count, "\(template) has too many parameters")
        var node = 0
        for segment in template.split(separator: "/") {
            if segment.hasPrefix("{") {
                node = addChild(segment.hasSuffix("...}") ? Symbol.rest : Symbol.variable, to: node)
            } else {
                node = addChild(Symbol.literal, to: node)
                for byte in segment.utf8 { node = addChild(UInt16(byte), to: node) }
            }
        }
        if let known = templates[node] { return Int(known) }
        templates[node] = templateCount
        templateCount += 1
        return Int(templateCount - 1)
    }

    private mutating func addChild(_ symbol: UInt16, to parent: Int) -> Int {
        if let known = child(symbol, of: parent) { return known }
        precondition(templates.count < edges.count * 3 / 4, "the routes need a larger table of edges")
        let (key, slot) = find(symbol, of: parent)
        edges[slot] = Edge(key: key, child: UInt32(templates.count))
        templates.append(nil)
        return templates.count - 1
    }

    /// Returns the number of the template that a percent-encoded path matches.
    func find(_ path: RawSpan, _ values: inout Values) -> Int? {
        find(path, at: Self.segmentEnd(path, from: 0), below: 0, &values, found: 0)
    }

    /// Matches the rest of a path. `slash` is the offset of its next slash, or its end.
    private func find(
        _ path: RawSpan, at slash: Int, below node: Int, _ values: inout Values, found count: Int
    ) -> Int? {
        guard slash < path.byteCount else { return templates[node].map { Int($0) } }
        let start = slash + 1
        if let (next, end) = literal(path, from: start, below: node),
            let template = find(path, at: end, below: next, &values, found: count)
        {
            return template
        }
        var end = Self.segmentEnd(path, from: start)
        if end > start, let next = child(Symbol.variable, of: node) {
            values[count] = start..<end
            if let template = find(path, at: end, below: next, &values, found: count + 1) { return template }
        }
        guard let next = child(Symbol.rest, of: node) else { return nil }
        while true {
            values[count] = start..<end
            if end > start, let template = find(path, at: end, below: next, &values, found: count + 1) {
                return template
            }
            guard end < path.byteCount else { return nil }
            end = Self.segmentEnd(path, from: end + 1)
        }
    }

    /// Follows the bytes of one segment. Returns the node that they lead to, and the end of the segment.
    @inline(__always) private func literal(_ path: RawSpan, from start: Int, below parent: Int) -> (
        node: Int, end: Int
    )? {
        guard var node = child(Symbol.literal, of: parent) else { return nil }
        var at = start
        while at < path.byteCount {
            var byte = path.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            if byte == UInt8(ascii: "/") { break }
            if byte == UInt8(ascii: "%") {
                guard let decoded = path.percentDecodedByte(at: &at) else { return nil }
                byte = decoded
            } else {
                at += 1
            }
            guard let next = child(UInt16(byte), of: node) else { return nil }
            node = next
        }
        return (node, at)
    }

    @inline(__always) private func child(_ symbol: UInt16, of parent: Int) -> Int? {
        let child = edges[find(symbol, of: parent).slot].child
        return child == 0 ? nil : Int(child)
    }

    /// The key of an edge, and the slot that has it or else is free for it.
    @inline(__always) private func find(_ symbol: UInt16, of parent: Int) -> (key: UInt32, slot: Int) {
        let key = UInt32(truncatingIfNeeded: parent) << 9 | UInt32(symbol)
        var slot = Int((key &* 0x9e37_79b1) >> (32 - Self.slotBits))
        while edges[slot].key != key, edges[slot].child != 0 { slot = (slot + 1) & (edges.count - 1) }
        return (key, slot)
    }

    private static func segmentEnd(_ path: RawSpan, from start: Int) -> Int {
        path.offset(of: UInt8(ascii: "/"), from: start)
    }
}

extension RawSpan {
    /// The offset of the next such byte; the length if there is none.
    @inline(__always) func offset(of byte: UInt8, from start: Int = 0) -> Int {
        var at = start
        while at < byteCount, unsafeLoad(fromByteOffset: at, as: UInt8.self) != byte { at += 1 }
        return at
    }
}
