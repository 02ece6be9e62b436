import JSON
import CRDT

/// Finds the targets whose filters match an event. The cost grows with the number of matching filters, not with the
/// total.
///
/// Each kind of event has a trie of the segments of address patterns. The node at the end of a pattern holds its
/// filters in a table keyed by agent and type, and then by one required field of the payload. So filters for other agents,
/// types or payloads cost nothing either.
package struct FilterIndex<Target: Hashable & Comparable & Sendable>: Sendable {
    /// The hashes of a filter's agent and type; zero matches any.
    private struct Key: Hashable {
        let agent: UInt64
        let type: UInt64
    }

    /// The filters with the same pattern, agent and type.
    private struct Group: Sendable {
        /// By one of the `PayloadFingerprints` that each filter requires; nil if it requires none.
        var filters: [UInt64?: [Target: [Filter]]] = [:]

        var testsPayloads: Bool { filters.count > (filters[nil] == nil ? 0 : 1) }

        /// Takes the filter's least used fingerprint, because others may require the same value of one field.
        mutating func insert(_ filter: Filter, _ target: Target) {
            let rarest = filter.payload?.fingerprints.min { filters[$0]?.count ?? 0 < filters[$1]?.count ?? 0 }
            filters[rarest, default: [:]][target, default: []].append(filter)
        }

        mutating func remove(_ filter: Filter, _ target: Target) {
            for fingerprint in [nil] + (filter.payload?.fingerprints ?? []).map(Optional.some) {
                guard let at = filters[fingerprint]?[target]?.lastIndex(of: filter) else { continue }
                filters[fingerprint]?[target]?.remove(at: at)
                if filters[fingerprint]?[target]?.isEmpty == true { filters[fingerprint]?[target] = nil }
                if filters[fingerprint]?.isEmpty == true { filters[fingerprint] = nil }
                return
            }
        }
    }

    /// The filters with the same pattern.
    private struct Bucket: Sendable {
        /// The targets of the filters that have no further criteria, sorted.
        var unconditional: [Target] = []
        var entries: [Key: Group] = [:]
        /// How many filters here name agents, and how many name types.
        var namesAgents = 0
        var namesTypes = 0
    }

    private struct Node: Sendable {
        let parent: Int
        let segment: [UInt8]
        var isAny = false
        /// The child for `*`.
        var any = -1
        var children = 0
        /// Filters whose pattern ends here, and filters whose pattern continues with `>`.
        var here: Bucket?
        var tail: Bucket?

        var isUnused: Bool { children == 0 && any < 0 && here == nil && tail == nil }
    }

    /// The trie's nodes, starting with one root per kind of event. Chat messages have no root, because the chat service
    /// selects their recipients.
    private var nodes = Array(repeating: Node(parent: -1, segment: []), count: 3)
    /// Filters without a pattern, by kind of event.
    private var everywhere: [Bucket?] = [nil, nil, nil]
    /// Children with a literal segment, by the hash of parent and segment.
    private var children: [SegmentHash: [Int]] = [:]
    private var free: [Int] = []
    /// The number of filters, over all targets.
    package private(set) var count = 0

    package init() {}

    /// The number of trie nodes in use.
    var nodeCount: Int { nodes.count - free.count }
    package var isEmpty: Bool { count == 0 }

    // MARK: - Changing

    /// Adds a filter for a target. Each insertion needs its own `remove`.
    package mutating func insert(_ filter: Filter, _ target: Target) {
        guard !filter.kind.isForMembers else { return }
        count += 1
        change(filter, isInsertion: true) { bucket in
            if filter.isUnconditional {
                let at = bucket.unconditional.partitionPoint { $0 > target }
                return bucket.unconditional.insert(target, at: at)
            }
            for key in Self.keys(of: filter) { bucket.entries[key, default: Group()].insert(filter, target) }
        }
    }

    /// Remove a target's filters in the reverse order of their insertion, because the search begins with the newest.
    package mutating func remove(_ filter: Filter, _ target: Target) {
        guard !filter.kind.isForMembers else { return }
        count -= 1
        change(filter, isInsertion: false) { bucket in
            if filter.isUnconditional {
                let at = bucket.unconditional.partitionPoint { $0 >= target }
                if bucket.unconditional[at...].first == target { bucket.unconditional.remove(at: at) }
                return
            }
            for key in Self.keys(of: filter) {
                bucket.entries[key]?.remove(filter, target)
                if bucket.entries[key]?.filters.isEmpty == true { bucket.entries[key] = nil }
            }
        }
    }

    private mutating func change(_ filter: Filter, isInsertion: Bool, _ body: (inout Bucket) -> Void) {
        func apply(_ bucket: inout Bucket?) {
            // Move the bucket out, so that mutating it does not trigger copy-on-write.
            var changed = bucket.take() ?? Bucket()
            body(&changed)
            changed.namesAgents += filter.agents == nil ? 0 : isInsertion ? 1 : -1
            changed.namesTypes += filter.types == nil ? 0 : isInsertion ? 1 : -1
            bucket = changed.entries.isEmpty && changed.unconditional.isEmpty ? nil : changed
        }
        let root = Int(filter.kind.rawValue)
        guard let pattern = filter.address else { return apply(&everywhere[root]) }
        var at = root
        var isTail = false
        for segment in pattern.segments {
            switch segment {
            case .tail: isTail = true
            case .any: at = nodes[at].any >= 0 ? nodes[at].any : addAny(to: at)
            case .text(let text):
                let hash = Self.hash(at, text.span.bytes)
                at = child(of: at, text.span.bytes, hash) ?? addChild(to: at, text, hash)
            }
        }
        if isTail { apply(&nodes[at].tail) } else { apply(&nodes[at].here) }
        prune(at)
    }

    private mutating func addAny(to parent: Int) -> Int {
        let at = add(Node(parent: parent, segment: [], isAny: true))
        nodes[parent].any = at
        return at
    }

    private mutating func addChild(to parent: Int, _ text: [UInt8], _ hash: SegmentHash) -> Int {
        let at = add(Node(parent: parent, segment: text))
        nodes[parent].children += 1
        children[hash, default: []].append(at)
        return at
    }

    private mutating func add(_ node: Node) -> Int {
        if let at = free.popLast() {
            nodes[at] = node
            return at
        }
        nodes.append(node)
        return nodes.count - 1
    }

    /// Frees a leaf and its ancestors, as long as they are unused.
    private mutating func prune(_ leaf: Int) {
        var at = leaf
        while nodes[at].parent >= 0, nodes[at].isUnused {
            let node = nodes[at]
            if node.isAny {
                nodes[node.parent].any = -1
            } else {
                let hash = Self.hash(node.parent, node.segment.span.bytes)
                children[hash]?.removeAll { $0 == at }
                if children[hash]?.isEmpty ?? false { children[hash] = nil }
                nodes[node.parent].children -= 1
            }
            free.append(at)
            at = node.parent
        }
    }

    // MARK: - Matching

    /// The state of one search.
    private struct Search {
        var fields = PayloadFingerprints()
        var steps = 0
    }

    /// Appends the targets that match an event, sorted and without duplicates. Returns the work in steps of the
    /// `Meter`.
    @discardableResult
    package func match(_ event: EventView, _ json: RawSpan, into targets: inout [Target]) -> Int {
        let root = Int(event.kind.rawValue)
        guard count > 0, root < everywhere.count else { return 0 }
        let before = targets.count
        var search = Search()
        if let bucket = everywhere[root] { match(bucket, event, json, &search, into: &targets) }
        let address = json.extracting(event.address)
        walk(root, address, from: 0, event, json, &search, into: &targets)
        guard targets.count > before + 1 else { return search.steps }
        targets[before...].sort()
        var kept = before + 1
        for at in before + 1..<targets.count where targets[at] != targets[kept - 1] {
            targets[kept] = targets[at]
            kept += 1
        }
        targets.removeLast(targets.count - kept)
        return search.steps
    }

    /// Like `match(_:_:into:)`, for an index whose filters test nothing but the address.
    func match(_ kind: EventKind, address: RawSpan, into targets: inout [Target]) -> Int {
        var event = EventView(id: UUID(high: 0, low: 0), kind: kind)
        event.address = 0..<address.byteCount
        return match(event, address, into: &targets)
    }

    private func walk(
        _ at: Int, _ address: RawSpan, from start: Int, _ event: EventView, _ json: RawSpan, _ search: inout Search,
        into targets: inout [Target]
    ) {
        // The loop follows the literal segments, so only a `*` takes another call.
        var (at, start) = (at, start)
        while start <= address.byteCount {
            search.steps += 1
            if let bucket = nodes[at].tail { match(bucket, event, json, &search, into: &targets) }
            let end = AddressPattern.segmentEnd(address, from: start)
            if nodes[at].any >= 0 { walk(nodes[at].any, address, from: end + 1, event, json, &search, into: &targets) }
            guard nodes[at].children > 0 else { return }
            let segment = address.extracting(start..<end)
            guard let child = child(of: at, segment, Self.hash(at, segment)) else { return }
            (at, start) = (child, end + 1)
        }
        search.steps += 1
        if let bucket = nodes[at].here { match(bucket, event, json, &search, into: &targets) }
    }

    @inline(__always) private func match(
        _ bucket: Bucket, _ event: EventView, _ json: RawSpan, _ search: inout Search, into targets: inout [Target]
    ) {
        search.steps += 2 * bucket.unconditional.count
        for target in bucket.unconditional { targets.append(target) }
        if !bucket.entries.isEmpty { matchCriteria(bucket, event, json, &search, into: &targets) }
    }

    private func matchCriteria(
        _ bucket: Bucket, _ event: EventView, _ json: RawSpan, _ search: inout Search, into targets: inout [Target]
    ) {
        take(bucket, Key(agent: 0, type: 0), event, json, &search, into: &targets)
        let agent = bucket.namesAgents > 0 ? Self.hash(json.extracting(event.agent)) : 0
        let type = bucket.namesTypes > 0 ? Self.hash(json.extracting(event.typeText)) : 0
        if agent != 0 { take(bucket, Key(agent: agent, type: 0), event, json, &search, into: &targets) }
        if type != 0 { take(bucket, Key(agent: 0, type: type), event, json, &search, into: &targets) }
        if agent != 0, type != 0 { take(bucket, Key(agent: agent, type: type), event, json, &search, into: &targets) }
    }

    private func take(
        _ bucket: Bucket, _ key: Key, _ event: EventView, _ json: RawSpan, _ search: inout Search,
        into targets: inout [Target]
    ) {
        guard let group = bucket.entries[key] else { return }
        func take(_ fingerprint: UInt64?) {
            for (target, filters) in group.filters[fingerprint] ?? [:] {
                search.steps += 1 + filters.count
                // Keys are hashes and can collide, so check the filter itself.
                if filters.contains(where: { $0.matches(event, json, &search.fields) }) { targets.append(target) }
            }
        }
        take(nil)
        guard group.testsPayloads else { return }
        let present = search.fields.all(event.kind, json)
        search.steps += min(present.count, group.filters.count)
        if present.count < group.filters.count {
            for fingerprint in present { take(fingerprint) }
        } else {
            for case let fingerprint? in group.filters.keys where present.contains(fingerprint) { take(fingerprint) }
        }
    }

    // MARK: - Keys

    private static func keys(of filter: Filter) -> [Key] {
        let agents = filter.agents.map { $0.map { hash($0.span.bytes) } } ?? [0]
        let types = filter.types.map { $0.map { hash($0.span.bytes) } } ?? [0]
        return Set(agents.flatMap { agent in types.map { Key(agent: agent, type: $0) } }).map { $0 }
    }

    @inline(__always) private func child(of parent: Int, _ segment: RawSpan, _ hash: SegmentHash) -> Int? {
        guard let found = children[hash] else { return nil }
        return found.first { nodes[$0].parent == parent && segment.isEqual(to: nodes[$0].segment) }
    }

    /// Never zero, which is reserved for the wildcard.
    private static func hash(_ text: RawSpan) -> UInt64 { XXH64.hash(text) | 1 }
    private static func hash(_ parent: Int, _ segment: RawSpan) -> SegmentHash {
        SegmentHash(rawValue: XXH64.hash(segment, seed: UInt64(parent)))
    }
}

private struct SegmentHash: IntegerKey { let rawValue: UInt64 }

extension Filter {
    /// Whether it matches all events on its addresses.
    fileprivate var isUnconditional: Bool { types == nil && agents == nil && payload == nil }
}
