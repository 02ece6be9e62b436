/// Checks the signals that a reward or penalty without a pattern affects (docs/reference/signals.md). The accepting
/// node decides this once: they are the signals of the nearest ancestors that it knew, or all signals of the scope if
/// the event has no parents.
///
/// Events are skipped if the result is ambiguous, for example because two nodes accepted an ancestor with the same id.
struct SignalAncestry {
    private let writeHistory: WriteHistory
    private let origins: [UInt64: Session]
    /// The stored events, by place.
    private var stored: [Int: JSON] = [:]
    /// The maximum number of parentless events to check, because each needs a replay of its whole scope.
    private static let foldsChecked = 8
    /// The maximum number of ancestors to visit.
    private static let maxAncestors = 64

    init(_ events: [JSON], writeHistory: WriteHistory, origins: [UInt64: Session]) {
        self.writeHistory = writeHistory
        self.origins = origins
        for event in events {
            guard let key = event["id"]?.text.flatMap(PostedID.init(text:)) else { continue }
            if let place = writeHistory.place(of: key) { stored[place] = event }
        }
    }

    /// Throws if an event affects the wrong signals.
    func check(decay: Double) throws(Violation) {
        var folds = 0
        for (place, event) in stored.sorted(by: { $0.key < $1.key }) {
            guard event["type"] == .string("reward") || event["type"] == .string("penalty"),
                event["payload"]?["pattern"] == nil, event["payload"]?["action"] == nil,
                writeHistory.postings[place].isOne, let signals = event["signals"]?.array,
                let replica = event["replica"]?.text.flatMap({ UInt64($0, radix: 16) }), let origin = origins[replica],
                !origin.missesHistory, let taken = origin.place[place], !origin.unordered.contains(place)
            else { continue }
            let expected: Set<String>?
            if writeHistory.postings[place].parents.isEmpty {
                guard folds < SignalAncestry.foldsChecked else { continue }
                folds += 1
                expected = try patterns(
                    ofScope: writeHistory.scope(of: place), knownTo: origin, before: taken, event, decay)
            } else {
                expected = patterns(ofAncestors: writeHistory.postings[place].parents, knownTo: origin, before: taken)
            }
            if let expected, Set(signals.compactMap(\.text)) != expected || signals.count != expected.count {
                throw Violation(
                    "an event without a pattern affects the signals of its nearest ancestors, or of its "
                        + "scope",
                    "\(writeHistory.postings[place].key.text) touches \(signals), should touch \(expected.sorted())")
            }
        }
    }

    /// The patterns of the nearest generation of ancestors that has any; nil if they are ambiguous.
    private func patterns(ofAncestors parents: [Int], knownTo origin: Session, before taken: Int) -> Set<String>? {
        var generation = parents
        var seen: Set<Int> = []
        while !generation.isEmpty {
            var found: Set<String> = []
            var next: [Int] = []
            for ancestor in generation where seen.insert(ancestor).inserted {
                guard seen.count <= SignalAncestry.maxAncestors else { return nil }
                guard let known = origin.place[ancestor], known < taken else { return [] }
                guard writeHistory.postings[ancestor].isOne, let event = stored[ancestor] else { return nil }
                found.formUnion(event["signals"]?.array?.compactMap(\.text) ?? [])
                next += writeHistory.postings[ancestor].parents
            }
            if !found.isEmpty { return found }
            generation = next
        }
        return []
    }

    /// The patterns that existed in the scope when the node accepted the event; nil if they are ambiguous.
    private func patterns(
        ofScope scope: String, knownTo origin: Session, before taken: Int, _ event: JSON, _ decay: Double
    ) throws(Violation) -> Set<String>? {
        var known: [JSON] = []
        for place in origin.shown[..<taken] where writeHistory.scope(of: place) == scope {
            guard writeHistory.postings[place].isOne, let event = stored[place] else { return nil }
            known.append(event)
        }
        guard let stamp = event["stamp"]?.text, let ms = UInt64(stamp.prefix(12), radix: 16) else { return nil }
        return Set(try Oracle(known).readings(at: ms, decay: decay).keys.map(\.pattern))
    }
}
