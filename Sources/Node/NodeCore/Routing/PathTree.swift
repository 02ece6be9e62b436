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

    /// The links are indices in `nodes`. The root is at 0, so a link of 0 means none.
    private struct Node {
        let symbol: UInt16
        var firstChild: UInt16 = 0
        var nextSibling: UInt16 = 0
        /// The number of the template that ends here.
        var template: UInt16?
    }

    private var nodes = [Node(symbol: 0)]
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
        if let known = nodes[node].template { return Int(known) }
        nodes[node].template = templateCount
        templateCount += 1
        return Int(templateCount - 1)
    }

    private mutating func addChild(_ symbol: UInt16, to parent: Int) -> Int {
        if let known = Self.child(symbol, of: parent, nodes.span) { return known }
        nodes.append(Node(symbol: symbol, nextSibling: nodes[parent].firstChild))
        nodes[parent].firstChild = UInt16(nodes.count - 1)
        return nodes.count - 1
    }

    /// Returns the number of the template that a percent-encoded path matches.
    func find(_ path: RawSpan, _ values: inout Values) -> Int? {
        Self.find(path, at: Self.segmentEnd(path, from: 0), below: 0, nodes.span, &values, found: 0)
    }

    /// Matches the rest of a path. `slash` is the offset of its next slash, or its end.
    private static func find(
        _ path: RawSpan, at slash: Int, below node: Int, _ nodes: Span<Node>, _ values: inout Values, found count: Int
    ) -> Int? {
        guard slash < path.byteCount else { return nodes[node].template.map { Int($0) } }
        let start = slash + 1
        if let (next, end) = literal(path, from: start, below: node, nodes),
            let template = find(path, at: end, below: next, nodes, &values, found: count)
        {
            return template
        }
        var end = segmentEnd(path, from: start)
        if end > start, let next = child(Symbol.variable, of: node, nodes) {
            values[count] = start..<end
            if let template = find(path, at: end, below: next, nodes, &values, found: count + 1) { return template }
        }
        guard let next = child(Symbol.rest, of: node, nodes) else { return nil }
        while true {
            values[count] = start..<end
            if end > start, let template = find(path, at: end, below: next, nodes, &values, found: count + 1) {
                return template
            }
            guard end < path.byteCount else { return nil }
            end = segmentEnd(path, from: end + 1)
        }
    }

    /// Follows the bytes of one segment. Returns the node that they lead to, and the end of the segment.
    @inline(__always) private static func literal(
        _ path: RawSpan, from start: Int, below parent: Int, _ nodes: Span<Node>
    ) -> (node: Int, end: Int)? {
        guard var node = child(Symbol.literal, of: parent, nodes) else { return nil }
        var at = start
        while at < path.byteCount, path.unsafeLoad(fromByteOffset: at, as: UInt8.self) != UInt8(ascii: "/") {
            guard let byte = path.percentDecodedByte(at: &at), let next = child(UInt16(byte), of: node, nodes) else {
                return nil
            }
            node = next
        }
        return (node, at)
    }

    @inline(__always) private static func child(_ symbol: UInt16, of parent: Int, _ nodes: Span<Node>) -> Int? {
        var node = Int(nodes[parent].firstChild)
        while node != 0 {
            if nodes[node].symbol == symbol { return node }
            node = Int(nodes[node].nextSibling)
        }
        return nil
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
