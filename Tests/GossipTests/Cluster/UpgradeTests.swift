import CRDT
import Testing

@testable import Gossip

/// How far a member has come in an upgrade from version 1 to 2.
private enum Stage: Int, CaseIterable { case old, new, required, active }

private func member(_ id: Int, _ stage: Stage) -> Member {
    let newest: UInt8 = stage == .old ? 1 : 2
    var member = Member(
        replica: ReplicaID(UInt64(id + 1)), name: "n\(id)", gossip: Address(ipv4: 1, port: 1),
        incarnation: Incarnation(epoch: 1), protocols: 1...newest)
    member.version = ClusterVersion(active: stage == .active ? 2 : 1, required: stage == .required ? 2 : 1)
    return member
}

private func upgrade(_ stages: [Stage], at node: Int = 0, _ change: (inout [Member]) -> Void = { _ in }) -> Upgrade {
    var roster = stages.indices.map { member($0, stages[$0]) }
    change(&roster)
    return Upgrade(at: roster[node], roster: roster)
}

@Suite("Finishing an upgrade")
struct UpgradeTests {
    @Test("The state names the members that hold the upgrade up")
    func states() {
        let rows: [([Stage], Upgrade.State, [String])] = [
            ([.old, .old], .finished, []), ([.old, .new], .waiting, ["n0"]), ([.new, .new], .ready, []),
            ([.required, .new], .finishing, ["n1"]), ([.required, .new, .old], .finishing, ["n2"]),
            ([.active, .required], .finishing, ["n1"]), ([.active, .active], .finished, []),
        ]
        for (stages, state, names) in rows {
            let found = upgrade(stages)
            #expect(found.state == state, "\(stages)")
            #expect(found.awaited.map(\.name) == names, "\(stages)")
        }
        let absent = upgrade([.new, .new]) { $0[1].state = .dead }
        #expect(absent.state == .waiting)
    }

    @Test("A node follows only if all members can, and activates only if none can go back")
    func steps() {
        for number in 0..<64 {
            let stages: [Stage] = [0, 2, 4].map { (shift: Int) in Stage.allCases[(number >> shift) & 3] }
            let decided = stages.map { $0.rawValue >= Stage.required.rawValue }
            var expected = stages[0]
            if expected == .new, decided.contains(true), !stages.contains(.old) { expected = .required }
            if !decided.contains(false) { expected = .active }
            #expect(upgrade(stages).next == member(0, expected).version, "\(stages)")
        }
    }

    @Test("A joining node neither activates a version nor makes others require it")
    func joining() {
        let own = upgrade([.required, .required]) { $0[0].admission = .joining }
        let other = upgrade([.new, .required]) { $0[1].admission = .joining }
        #expect(own.next.active == 1 && other.next.required == 1)
    }

    @Test("While an upgrade is finishing, an old member may link, but an old node may not join")
    func oldRelease() {
        var old = member(0, .old)
        #expect(!old.isOutdated(beside: member(1, .required)) && old.isOutdated(beside: member(1, .active)))
        old.admission = .joining
        #expect(old.isOutdated(beside: member(1, .required)) && !old.isOutdated(beside: member(1, .new)))
    }

    @Test("A rumor carries the version and the release before the fields of later releases")
    func rumor() throws {
        var sent = member(0, .required)
        (sent.release, sent.extra) = ("0.3.0", [7, 8])
        var bytes: [UInt8] = []
        Rumor(member: sent, accuser: sent.replica).encode(into: &bytes)
        let read = try Membership.remembered(bytes.span.bytes)
        #expect(read == [sent])
    }
}
