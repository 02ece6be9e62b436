import CRDT
import JSON

/// Chooses the signals that a reward or penalty updates if it names no pattern itself. With parents, it inherits the
/// patterns of its nearest ancestors. Without parents, it updates the strongest signals of its scope.
///
/// The choice depends on the events that a node has received. So the accepting node chooses once, and stores the
/// patterns in the event, and all other nodes use those.
enum SignalPatterns {
    /// The maximum number of signals that one event updates.
    static let maximumCount = 256

    /// The patterns of a scope's strongest signals. The response reveals them, so a caller who may not read the scope
    /// gets none.
    static func strongest(
        in scope: RawSpan, of signals: borrowing SignalMap, for caller: Caller, atMs: UInt64, _ meter: Meter
    ) -> [[UInt8]] {
        guard caller.may(.read, .scope, scope) else { return [] }
        meter.charge(steps: signals.count(scope: scope))
        return signals.strongest(maximumCount, scope: scope, atMs: atMs).map(\.pattern)
    }

    // MARK: - Dry runs

    // A dry run checks the size of an event before the earlier events of the same request are applied. It therefore
    // needs a list of patterns that is at least as large as the real one will be.

    /// The ancestors that were not found may be earlier events of the request.
    static func upperBound(inherited: [[UInt8]]) -> [[UInt8]] { inherited.isEmpty ? largestList : inherited }

    /// Any signal that the earlier events of the request update may become one of the strongest.
    static func upperBound(strongest: [[UInt8]], earlier: Set<[UInt8]>) -> [[UInt8]] {
        let possible = earlier.union(strongest)
        return possible.count < maximumCount ? Array(possible) : largestList
    }

    private static let largestList = (0..<maximumCount).map { number in
        [UInt8(number)] + Array(repeating: UInt8(ascii: "a"), count: Name.maximumBytes - 1)
    }
}

extension SignalPatterns {
    /// Finds the patterns of the nearest generation of an event's ancestors that has any. The search is breadth-first, in
    /// parent order, and visits each event once.
    ///
    /// The caller looks up each event that `next` names, and passes it to `visit`. An ancestor that cannot be found
    /// could be the nearest match, so the event then inherits nothing.
    struct AncestorSearch {
        static let maximumAncestors = 64
        /// The search ends once the ancestors add up to this many bytes.
        static let maximumBytes = 2 << 20

        /// The result, once `next` has returned nil.
        private(set) var patterns: [[UInt8]] = []
        private var distinct: Set<[UInt8]> = []
        /// The rest of the current generation, and the parents of its visited events.
        private var generation: ArraySlice<UUID?>
        private var parents: [UUID?] = []
        private var seen: Set<UUID> = []
        private var visitedBytes = 0

        /// - Parameter parents: Nil stands for an id that is not a UUID, and so belongs to no stored event.
        init(parents: [UUID?]) { generation = parents[...] }

        /// The next ancestor to visit; nil ends the search.
        mutating func next() -> UUID? {
            while true {
                if generation.isEmpty, patterns.isEmpty { generation = exchange(&parents, with: [])[...] }
                guard !generation.isEmpty else { return nil }
                guard let id = generation.removeFirst() else {
                    patterns = []
                    return nil
                }
                guard seen.insert(id).inserted else { continue }
                return seen.count <= Self.maximumAncestors && visitedBytes < Self.maximumBytes ? id : nil
            }
        }

        mutating func visit(_ json: RawSpan, _ meter: Meter) {
            visitedBytes += json.byteCount
            meter.charge(steps: 8, bytes: 4 * json.byteCount)
            guard let fields = try? SEMPFields(json), let view = EventView(json) else { return }
            view.eachPattern(json) { pattern in
                let text = pattern.withUnsafeBytes { Array($0) }
                if patterns.count < SignalPatterns.maximumCount, distinct.insert(text).inserted {
                    patterns.append(text)
                }
            }
            if let ids = fields.parents { parents += SEMPFields.ids(in: ids, json) }
        }
    }
}
