import CRDT
import Gossip
import JSON
import Testing

@testable import Engine
@testable import NodeCore
@testable import ServiceKit

extension DocumentKind {
    fileprivate static let followed = DocumentKind(rawValue: "followed")
    /// Its name has the same length, so both are in one bucket of `Followers`.
    fileprivate static let ignored = DocumentKind(rawValue: "ignoring")
}

/// Records what it is told, and rings once when its alarm is due.
private struct Sleeper: Service, ~Copyable {
    var keys: [Name] = []
    var sessions = 0
    var alarm: Instant?
    var rings = 0
    var followsEverything = false

    static let interests = Interests(documents: [.followed])

    mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        if case .document(_, let key) = change { keys.append(key) }
    }

    mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if case .opened = occurrence { sessions += 1 }
    }

    static let background: [BackgroundWork<Self>] = [
        .index(wake: { $0.alarm }) { sleeper, tx in
            guard let alarm = sleeper.alarm, alarm <= tx.now else { return }
            sleeper.alarm = nil
            sleeper.rings += 1
        }
    ]
}

/// A faulty service: its work depends on a kind of document that it does not follow.
private struct Forgetful: Service, ~Copyable {
    static let background: [BackgroundWork<Self>] = [
        .record { _, tx in
            let name = DocumentKind.ignored.name("trigger")
            if tx.documents.exists(name) { _ = try? tx.put(name, [.remove]) }
        }
    ]
}

extension NodeWorld {
    fileprivate mutating func changeSleeper(_ change: (inout Sleeper) -> Void) {
        tamper(0) { change(&$0.services.directory[Sleeper.self].service) }
        tick(0)
    }

    fileprivate var awakeServices: [String] {
        let services = nodes[0].core.services
        return services.hosts.indices.filter(services.schedule.awake.contains).map { services.hosts[$0].name }
    }
}

@Suite("Waking services")
struct ServiceWakingTests {
    @Test("A service gets only the documents and occurrences that it follows")
    func interests() {
        var world = NodeWorld(router: .adding(Sleeper.self))
        world.put(DocumentKind.followed.name("a"), [.create], at: 0)
        world.put(DocumentKind.ignored.name("b"), [.create], at: 0)
        world.open(1, at: 0)
        #expect(world.nodes[0].core[Sleeper.self].keys == ["a"])
        #expect(world.nodes[0].core[Sleeper.self].sessions == 0)

        world.changeSleeper { $0.followsEverything = true }
        world.put(DocumentKind.ignored.name("c"), [.create], at: 0)
        world.changeSleeper { $0.followsEverything = false }
        world.put(DocumentKind.ignored.name("d"), [.create], at: 0)
        #expect(world.nodes[0].core[Sleeper.self].keys == ["a", "c"])
    }

    @Test("A change through the directory sets, moves and clears the service's deadline")
    func deadline() {
        var world = NodeWorld(router: .adding(Sleeper.self))
        let start = world.now
        world.changeSleeper { $0.alarm = start.advanced(milliseconds: 5_000) }
        world.changeSleeper { $0.alarm = start.advanced(milliseconds: 50) }
        #expect(world.nodes[0].core.services.wake == start.advanced(milliseconds: 50))
        world.tick(0, afterMs: 50)
        #expect(world.nodes[0].core[Sleeper.self].rings == 1)
        #expect(world.nodes[0].core.services.schedule.plans.last?.deadline == nil)
    }

    @Test("Services that use each other fall asleep after their work")
    func sleep() {
        var world = NodeWorld()
        #expect(world.send(0, .put("/api/agents/ada"), "{}").status == 201)
        #expect(world.send(0, .post("/api/tasks"), by: "ada", #"{"description":"x"}"#).status == 201)
        for round in 0..<3 { world.put(DocumentKind.ignored.name(Name("\(round)")), [.create], at: 0) }
        #expect(world.awakeServices == [])
    }

    @Test("The invariants catch work that depends on a document that its service does not follow")
    func missedWakeUp() async {
        let result = await #expect(processExitsWith: .failure, observing: [\.standardErrorContent]) {
            var world = NodeWorld(router: .adding(Forgetful.self))
            // The first tick reports the members, which wakes every service.
            world.tick(0)
            world.put(DocumentKind.ignored.name("first"), [.create], at: 0)
            world.put(DocumentKind.ignored.name("trigger"), [.create], at: 0)
            for round in 0..<ServiceMask.capacity {
                world.put(DocumentKind.ignored.name(Name("\(round)")), [.create], at: 0)
                world.tick(0)
            }
        }
        let errors = String(decoding: result?.standardErrorContent ?? [], as: UTF8.self)
        #expect(errors.contains("Forgetful was asleep"))
    }
}
