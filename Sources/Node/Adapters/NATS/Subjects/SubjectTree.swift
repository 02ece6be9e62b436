import CRDT
import JSON

/// A trie of subject patterns, with one level per segment. The cost of a match depends on the subject's segments and
/// the matching branches, not on the total number of patterns.
struct SubjectTree<Value: Hashable & Sendable>: Sendable {
    private struct Node: Sendable {
        var words = ByteMap<Int32>()
        /// The child for `*`; -1 for none.
        var any: Int32 = -1
        /// Values whose patterns end at this node. `tails` holds those whose patterns continue with `>`.
        var ends: [Value] = []
        var tails: [Value] = []

        subscript(isTail isTail: Bool) -> [Value] {
            get { isTail ? tails : ends }
            _modify { if isTail { yield &tails } else { yield &ends } }
        }

        var isEmpty: Bool { words.count == 0 && any < 0 && ends.isEmpty && tails.isEmpty }
    }

    /// One value in one of the two lists of a node.
    private struct Slot: Hashable, Sendable {
        let node: Int
        let isTail: Bool
        let value: Value
    }

    private var nodes = [Node()]
    /// Leaves share the storage of this node's empty map, so adding or freeing one allocates none.
    private let emptyNode = Node()
    /// Each value's index in its list and its reference count, so that removal takes constant time.
    private var slots: [Slot: (index: Int, count: Int)] = [:]
    private var free: [Int32] = []
    private(set) var count = 0

    mutating func insert(_ value: Value, _ pattern: AddressPattern) {
        count += 1
        var at = 0
        for segment in pattern.segments {
            switch segment {
            case .tail: return add(Slot(node: at, isTail: true, value: value))
            case .any:
                if nodes[at].any < 0 { nodes[at].any = makeNode() }
                at = Int(nodes[at].any)
            case .text(let word):
                if let known = nodes[at].words.index(of: word.span.bytes) {
                    at = Int(nodes[at].words.values[known])
                } else {
                    let new = makeNode()
                    _ = nodes[at].words.index(of: word.span.bytes, default: new)
                    at = Int(new)
                }
            }
        }
        add(Slot(node: at, isTail: false, value: value))
    }

    private mutating func add(_ slot: Slot) {
        guard slots[slot] == nil else {
            slots[slot]?.count += 1
            return
        }
        slots[slot] = (nodes[slot.node][isTail: slot.isTail].count, 1)
        nodes[slot.node][isTail: slot.isTail].append(slot.value)
    }

    /// Returns whether the value was present.
    private mutating func take(_ slot: Slot) -> Bool {
        guard let (index, count) = slots[slot] else { return false }
        slots[slot] = count > 1 ? (index, count - 1) : nil
        guard count == 1 else { return true }
        let last = nodes[slot.node][isTail: slot.isTail].removeLast()
        guard last != slot.value else { return true }
        nodes[slot.node][isTail: slot.isTail][index] = last
        slots[Slot(node: slot.node, isTail: slot.isTail, value: last)]?.index = index
        return true
    }

    private mutating func makeNode() -> Int32 {
        if let old = free.popLast() { return old }
        nodes.append(emptyNode)
        return Int32(nodes.count - 1)
    }

    mutating func remove(_ value: Value, _ pattern: AddressPattern) {
        if remove(value, pattern.segments[...], from: 0) { count -= 1 }
    }

    /// Returns whether the value was present.
    private mutating func remove(_ value: Value, _ rest: ArraySlice<AddressPattern.Segment>, from at: Int) -> Bool {
        guard let segment = rest.first else { return take(Slot(node: at, isTail: false, value: value)) }
        let next: Int
        var place: Int?
        switch segment {
        case .tail: return take(Slot(node: at, isTail: true, value: value))
        case .any:
            guard nodes[at].any >= 0 else { return false }
            next = Int(nodes[at].any)
        case .text(let word):
            place = nodes[at].words.index(of: word.span.bytes)
            guard let place else { return false }
            next = Int(nodes[at].words.values[place])
        }
        guard remove(value, rest.dropFirst(), from: next) else { return false }
        if nodes[next].isEmpty {
            nodes[next] = emptyNode
            free.append(Int32(next))
            if let place { nodes[at].words.remove(at: place) } else { nodes[at].any = -1 }
        }
        return true
    }

    /// Appends the values whose patterns match. Wildcards do not match the first `named` segments of the subject.
    func match(_ subject: RawSpan, named: Int = 0, into found: inout [Value]) {
        match(subject, from: 0, at: 0, named, &found)
    }

    private func match(_ subject: RawSpan, from start: Int, at: Int, _ named: Int, _ found: inout [Value]) {
        guard start <= subject.byteCount else { return found += nodes[at].ends }
        if named <= 0 { found += nodes[at].tails }
        let end = AddressPattern.segmentEnd(subject, from: start)
        if nodes[at].words.count > 0, let known = nodes[at].words.index(of: subject.extracting(start..<end)) {
            match(subject, from: end + 1, at: Int(nodes[at].words.values[known]), named - 1, &found)
        }
        if named <= 0, nodes[at].any >= 0 { match(subject, from: end + 1, at: Int(nodes[at].any), 0, &found) }
    }
}
