import CRDT
import JSON

/// Decides which changes of a chat count. It is a function of the set of changes, so their order of arrival does not matter.
///
/// - A removal or demotion *opposes* the concurrent changes of that agent. A removal also opposes the concurrent changes of
///   its membership, so only someone who has seen it can lift it.
/// - A change is void if one that opposes it counts, or if one in its basis is void.
/// - Revocations that would void each other in a circle all count. If some of them rest on changes that they are
///   rescuing, as when a removed admin appoints another to remove its remover, only the others count.
///
/// This is the "strong removal" of p2panda-auth.
struct StrongRemoval: Sendable {
    /// In the order of their ids, and so each after those that it has seen.
    private let changes: [ChatChange]
    /// For each disputed change, the revocations that oppose it and the disputed changes in its basis. All others count.
    private var doubts: [Int: (opponents: [Int], basis: [Int])] = [:]
    /// Whether each disputed change counts.
    private var verdicts: [Int: Bool] = [:]

    init(_ changes: [ChatChange]) {
        self.changes = changes
        findDoubts()
        var open = doubts.keys.sorted()
        while !open.isEmpty {
            for change in open { verdicts[change] = verdict(on: change) }
            if open.allSatisfy({ verdicts[$0] == nil }) {
                for change in mutualRevocations(among: open) { verdicts[change] = true }
            }
            open.removeAll { verdicts[$0] != nil }
        }
    }

    var isDisputed: Bool { !doubts.isEmpty }
    var voidChanges: [ChatChange] { verdicts.filter { !$0.value }.keys.sorted().map { changes[$0] } }

    /// For each field that a disputed change has written: its last write that counts, or else its value before all changes.
    var disputedFields: [Name: ChatChange.Version?] {
        let disputed = Set(doubts.keys.flatMap { changes[$0].writes.map(\.field) })
        var fields: [Name: ChatChange.Version?] = [:]
        for (at, change) in changes.enumerated() where isDisputed {
            for write in change.writes where disputed.contains(write.field) {
                if counts(at) == true {
                    fields.updateValue(
                        write.text.map { ChatChange.Version(text: $0, stamp: change.id) }, forKey: write.field)
                } else if fields.index(forKey: write.field) == nil {
                    fields.updateValue(write.replaced, forKey: write.field)
                }
            }
        }
        return fields
    }

    /// The last change that counts and has written a field.
    func source(of field: Name) -> HybridTimestamp? {
        changes.indices.last { counts($0) == true && changes[$0].writes.contains { $0.field == field } }.map {
            changes[$0].id
        }
    }

    /// Nil while that is open.
    private func counts(_ change: Int) -> Bool? { doubts[change] == nil ? true : verdicts[change] }

    private mutating func findDoubts() {
        var revocations: [Name: [Int]] = [:]
        for at in changes.indices {
            if let agent = changes[at].revocation?.agent { revocations[agent, default: []].append(at) }
        }
        guard !revocations.isEmpty else { return }
        var disputed: [HybridTimestamp: Int] = [:]
        for (at, change) in changes.enumerated() {
            var opponents = change.author.flatMap { revocations[$0] } ?? []
            for subject in change.subjects where change.revocation?.isRemoval != true {
                opponents += (revocations[subject] ?? []).filter { changes[$0].revocation?.isRemoval == true }
            }
            opponents.removeAll { !changes[$0].isConcurrent(with: change) }
            let basis = change.basis.compactMap { disputed[$0] }
            guard !opponents.isEmpty || !basis.isEmpty else { continue }
            (doubts[at], disputed[change.id]) = ((opponents, basis), at)
        }
    }

    private func verdict(on change: Int) -> Bool? {
        guard let (opponents, basis) = doubts[change] else { return true }
        if opponents.contains(where: { counts($0) == true }) { return false }
        if basis.contains(where: { counts($0) == false }) { return false }
        return (opponents + basis).allSatisfy { counts($0) != nil } ? true : nil
    }

    /// The revocations that count although their verdicts wait for each other, and for nothing else.
    private func mutualRevocations(among open: [Int]) -> [Int] {
        let revocations = open.filter { changes[$0].revocation != nil }
        let awaited = Dictionary(uniqueKeysWithValues: revocations.map { ($0, self.awaited(by: $0)) })
        func circle(of change: Int) -> [Int] { revocations.filter { awaited[change]?.contains($0) == true } }
        func isFounded(_ change: Int) -> Bool { doubts[change]?.basis.allSatisfy { counts($0) == true } ?? true }
        return revocations.filter { change in
            let circle = circle(of: change)
            guard circle.allSatisfy({ awaited[$0]?.contains(change) == true }) else { return false }
            return isFounded(change) || !circle.contains(where: isFounded)
        }
    }

    /// The open changes on which the verdict on a change depends, directly or not.
    private func awaited(by change: Int) -> Set<Int> {
        var (found, next) = (Set<Int>(), [change])
        while let (opponents, basis) = next.popLast().flatMap({ doubts[$0] }) {
            for other in opponents + basis where counts(other) == nil && found.insert(other).inserted {
                next.append(other)
            }
        }
        return found
    }
}
