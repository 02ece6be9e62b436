import CRDT
import Testing

@testable import Engine
@testable import Gossip

private let old = ClusterID(origin: 0x11)
private let successor = ClusterID(origin: 0x11, generation: 5 << 20)

private func settings(_ founding: Founding = .onRequest, joins: Bool = false, size: Int = 1, name: String = "a")
    -> NodeSettings
{
    var settings = NodeSettings(name: name, replica: ReplicaID(1), advertise: Address(ipv4: 0x7f00_0001, port: 7_946))
    (settings.founding, settings.joins, settings.clusterSize) = (founding, joins, size)
    return settings
}

/// The affiliation of a node whose directory is that of a voter among peers, apart from `change`.
private func start(_ settings: NodeSettings = settings(), _ change: (inout Affiliation.Stored) -> Void) -> Affiliation {
    var stored = Affiliation.Stored(id: old, admission: .voter)
    change(&stored)
    return Affiliation(settings, stored, nowMs: 5, random: 7)
}

@Suite("The cluster of a starting node")
struct AffiliationTests {
    @Test("An empty node has no cluster, unless it stands alone on loopback")
    func empty() {
        for waiting in [settings(), settings(joins: true), settings(.local, joins: true), settings(.local, size: 3)] {
            #expect(Affiliation(waiting) == Affiliation(nil, .joining))
        }
        let first = Affiliation(settings(.local))
        #expect(first.id != nil && first.admission == .voter && first.isProvisional)
        #expect(first.id != Affiliation(settings(.local, name: "b")).id)
    }

    @Test("An empty first node only joins its running cluster if that was founded before the supported versions")
    func formerCluster() throws {
        var first = settings(.local)
        first.supportedVersions = 10...11
        let id = try #require(Affiliation(first).id)
        (first.runningClusters, first.supportedVersions) = ([id.description], 11...12)
        #expect(Affiliation(first) == Affiliation(id, .voter, isProvisional: true))
        first.supportedVersions = 12...13
        #expect(Affiliation(first) == Affiliation(id, .joining))
    }

    @Test("A restart keeps the stage", arguments: [Admission.voter, .pending, .copying(percent: 40), .joining])
    func restart(admission: Admission) {
        #expect(start { $0.admission = admission } == Affiliation(old, admission, keepsRoster: true))
    }

    @Test("A node that has received no data forgets its cluster")
    func unbound() {
        #expect(start { ($0.admission, $0.hasEntries) = (.joining, false) } == Affiliation(nil, .joining))
        #expect(start { $0.hasEntries = false }.admission == .voter)
    }

    @Test("A restored node joins, and a damaged one only loses its vote")
    func renewed() {
        #expect(start { $0.source = .restored } == Affiliation(old, .joining, keepsRoster: true))
        #expect(start(settings(joins: true)) { $0.source = .restored } == Affiliation(old, .joining))
        #expect(start { $0.isDamaged = true } == Affiliation(old, .pending, keepsRoster: true))
        #expect(start { ($0.isDamaged, $0.admission) = (true, .joining) }.admission == .joining)
    }

    @Test("A damaged node that has lost the records of its peers joins", arguments: [Admission?.none, .some(.voter)])
    func lostRoster(admission: Admission?) {
        func damage(_ stored: inout Affiliation.Stored) {
            (stored.isDamaged, stored.hasPeers, stored.admission) = (true, false, admission)
        }
        #expect(start(settings(joins: true), damage) == Affiliation(old, .joining, keepsRoster: true))
        #expect(start(settings(size: 3), damage) == Affiliation(old, .joining, keepsRoster: true))
        #expect(start(settings(), damage) == Affiliation(old, .voter, isProvisional: true), "it stands alone")
    }

    @Test("The backup of a lone node serves, unless the settings name peers")
    func lone() {
        func restore(_ stored: inout Affiliation.Stored) { (stored.source, stored.hasPeers) = (.restored, false) }
        #expect(start(settings(.local), restore) == Affiliation(old, .voter, isProvisional: true))
        let listening = Affiliation(old, .founding, isProvisional: true)
        #expect(start(settings(), restore) == listening, "on a network, the cluster may have grown")
        #expect(start { ($0.admission, $0.hasPeers) = (.founding, false) } == listening)
        #expect(start(settings(joins: true), restore).admission == .joining)
        #expect(start(settings(size: 3), restore).admission == .joining)
        #expect(start { ($0.source, $0.hasPeers, $0.hasMoved) = (.restored, false, true) }.id == successor)
    }

    @Test("With --new-cluster, a restored node is the only voter of a new generation")
    func newCluster() {
        #expect(start(settings(joins: true, size: 3)) { $0.source = .newCluster } == Affiliation(successor, .voter))
        #expect(successor.successor(nowMs: 1, random: 0).generation > successor.generation, "the clock may be behind")
    }

    @Test("A tenant's core follows its node into a new generation")
    func tenant() {
        let (founder, other) = (
            settings(.shared(successor, isFounder: true)), settings(.shared(successor, isFounder: false))
        )
        #expect(start(founder) { $0.source = .restored } == Affiliation(successor, .voter))
        #expect(start(other) { $0.source = .restored } == Affiliation(successor, .joining))
    }
}
