import CRDT
import Testing

@testable import Chats
@testable import JSON

/// One side of a partition. It has a single field for each agent, whose value is the agent's role.
private struct Side {
    struct Action {
        let author: Name, subject: Name
        /// Nil removes the subject.
        let role: ChatRole?
    }

    static let start: [Name: ChatRole] = ["owner": .owner, "ann": .admin, "bob": .admin, "cy": .member]
    static let subjects: [Name] = ["ann", "bob", "cy", "eve"]

    private(set) var roles = Side.start
    private(set) var changes: [ChatChange] = []

    var possibleActions: [Action] {
        roles.filter { $0.value >= .admin }.keys.sorted().flatMap { author in
            Self.subjects.filter { $0 != author }.flatMap { subject in
                [ChatRole.admin, .member, nil].filter { $0 != roles[subject] }.map {
                    Action(author: author, subject: subject, role: $0)
                }
            }
        }
    }

    func doing(_ action: Action) -> Side {
        var (side, change) = (self, ChatChange())
        change.id = HybridTimestamp(time: UInt64(changes.count + 1), replica: ReplicaID(0))
        (change.author, change.subjects, change.seen) = (action.author, [action.subject], changes.suffix(1).map(\.id))
        change.basis = changes.filter { $0.subjects == [action.author] }.suffix(1).map(\.id)
        if let old = roles[action.subject], action.role.map({ $0 < old }) ?? true {
            change.revocation = ChatChange.Revocation(agent: action.subject, isRemoval: action.role == nil)
        }
        let replaced = roles[action.subject].map { ChatChange.Version(text: $0.rawValue) }
        change.writes = [ChatChange.Write(field: action.subject, text: action.role?.rawValue, replaced: replaced)]
        side.roles[action.subject] = action.role
        side.changes.append(change)
        return side
    }

    init(_ actions: (Name, Name, ChatRole?)...) {
        for (author, subject, role) in actions { self = doing(Action(author: author, subject: subject, role: role)) }
    }

    static func all(changes count: Int) -> [Side] {
        count == 0 ? [Side()] : all(changes: count - 1).flatMap { side in side.possibleActions.map(side.doing) }
    }
}

/// The result of merging sides, each of which has made its changes after the one before it.
private struct Merged {
    private(set) var changes: [ChatChange] = []
    private(set) var roles = Side.start
    private(set) var void: Set<HybridTimestamp> = []

    init(_ sides: Side...) {
        for (number, side) in sides.enumerated() {
            func stamp(_ id: HybridTimestamp) -> HybridTimestamp {
                HybridTimestamp(time: UInt64(100 * number) + id.time, replica: ReplicaID(UInt64(number + 1)))
            }
            for var change in side.changes {
                (change.id, change.seen, change.basis) = (
                    stamp(change.id), change.seen.map(stamp), change.basis.map(stamp)
                )
                changes.append(change)
                for write in change.writes { roles[write.field] = write.text.flatMap(ChatRole.init) }
            }
        }
        let verdicts = StrongRemoval(changes)
        for (field, version) in verdicts.disputedFields {
            roles[field] = version.flatMap { ChatRole(rawValue: $0.text) }
        }
        void = Set(verdicts.voidChanges.map(\.id))
    }

    func counts(_ change: ChatChange) -> Bool { !void.contains(change.id) }
}

@Suite("Which changes of a chat count after a merge") struct StrongRemovalTests {
    @Test("A removed admin's changes are void, and so are those of its guests")
    func removedAdmin() {
        let merged = Merged(
            Side(("owner", "bob", nil)), Side(("bob", "eve", .admin), ("eve", "cy", nil), ("eve", "ann", .member)))
        #expect(merged.roles == ["owner": .owner, "ann": .admin, "cy": .member])
    }

    @Test("Two admins who remove each other are both removed, and their other changes are void")
    func mutual() {
        let merged = Merged(
            Side(("ann", "bob", nil), ("ann", "cy", nil)), Side(("bob", "eve", .admin), ("bob", "ann", nil)))
        #expect(merged.roles == ["owner": .owner, "cy": .member])
    }

    @Test("A removed admin cannot remove its remover through a guest")
    func puppet() {
        let merged = Merged(Side(("ann", "bob", nil)), Side(("bob", "eve", .admin), ("eve", "ann", nil)))
        #expect(merged.roles == ["owner": .owner, "ann": .admin, "cy": .member])
    }

    @Test("A void removal voids nothing")
    func rescued() {
        let merged = Merged(Side(("owner", "bob", nil)), Side(("bob", "ann", nil)), Side(("ann", "eve", .member)))
        #expect(merged.roles == ["owner": .owner, "ann": .admin, "cy": .member, "eve": .member])
    }

    @Test("The rules hold for every two changes on one side, and every change on the other")
    func exhaustive() {
        let (short, long) = (Side.all(changes: 1), Side.all(changes: 2))
        #expect(short.count * long.count > 5_000)
        for one in short {
            for other in long {
                let (merged, swapped) = (Merged(one, other), Merged(other, one))
                let verdicts = merged.changes.map(merged.counts)
                let isOrderless =
                    verdicts == (swapped.changes.suffix(1) + swapped.changes.dropLast()).map(swapped.counts)
                if isOrderless, Self.isSound(merged) { continue }
                Issue.record(
                    "\(merged.changes.map { "\($0.author ?? "") \($0.subjects) \($0.writes[0].text ?? "out")" }): \(verdicts)"
                )
                return
            }
        }
    }

    private static func isSound(_ merged: Merged) -> Bool {
        merged.changes.allSatisfy { change in
            let rivals = merged.changes.filter {
                merged.counts($0) && $0.revocation != nil && $0.isConcurrent(with: change)
            }
            let revokers = rivals.filter { $0.revocation?.agent == change.author }
            let isOfRemoved = rivals.contains { $0.revocation?.isRemoval == true && $0.subjects == change.subjects }
            let hasBasis = change.basis.allSatisfy { !merged.void.contains($0) }
            // Nothing is void without a cause.
            guard merged.counts(change) else { return !revokers.isEmpty || isOfRemoved || !hasBasis }
            let isMutual = revokers.allSatisfy {
                $0.author == change.revocation?.agent || change.subjects == $0.subjects
            }
            return hasBasis && isMutual && (!isOfRemoved || change.revocation?.isRemoval == true)
        }
    }
}
