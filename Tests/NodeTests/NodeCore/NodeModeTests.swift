import CRDT
import Foundation
import JSON
import Testing

@testable import Engine
@testable import Gossip
@testable import NodeCore
@testable import ServiceKit

extension DocumentKind {
    fileprivate static let probe = DocumentKind(rawValue: "probe")
}

/// A service that notes which kinds of its background work have run. Its decisions are always due.
private struct Probe: Service, ~Copyable {
    var ran: Set<String> = []
    var documents = ReconcileQueue(.probe)

    static let reconcilers = [
        Reconciler<Self>(
            queue: { $1(&$0.documents) },
            index: { (probe, key, _) in
                probe.ran.insert("index \(key)")
                return .undecided(key)
            },
            decide: { (probe, key: Name, _, _) in
                probe.ran.insert("decide \(key)")
                return .onChange
            })
    ]

    static let background: [BackgroundWork<Self>] = [
        .index { probe, _ in probe.ran.insert("index") },
        .serve { probe, _ in probe.ran.insert("serve") },
        .record { probe, _ in probe.ran.insert("record") },
        .decide(wake: { $0.ran.contains("decide") ? nil : Instant(microseconds: 0) }) { probe, _ in
            probe.ran.insert("decide")
        },
    ]
}

extension NodeMode {
    /// The modes that a test can switch on and off.
    fileprivate static let switchable: [NodeMode] = [.leaving, .removed, .lockedOut, .catchingUp, .safe, .stale]

    fileprivate func set(_ isOn: Bool, _ engine: inout Engine) {
        switch self {
        case .leaving: engine.kernel.departure = isOn ? .leaving : .staying
        case .removed: engine.kernel.cluster.removed = isOn ? [engine.kernel.replica] : []
        case .lockedOut: engine.kernel.cluster.isLockedOut = isOn
        case .catchingUp: (engine.staleness, engine.kernel.conditions.refusesReads) = (Staleness(until: nil), isOn)
        case .safe: engine.kernel.settings.isSafeMode = isOn
        case .stale: (engine.staleness, engine.kernel.conditions.isStale) = (Staleness(until: nil), isOn)
        default: Issue.record("\(self) cannot be switched")
        }
    }
}

@Suite("The mode of a node")
struct NodeModeTests {
    @Test("docs/reference/nodes.md shows the table that the node applies")
    func documented() throws {
        let root = (0..<4).reduce(URL(fileURLWithPath: #filePath)) { url, _ in url.deletingLastPathComponent() }
        let page = try String(contentsOf: root.appending(path: "docs/reference/nodes.md"), encoding: .utf8)
        let rows = page.components(separatedBy: "### Modes")[1].split(separator: "\n").filter { $0.hasPrefix("| `") }
        let shown = rows.dropFirst().prefix(NodeMode.allCases.count).map { row in
            let cells = row.split(separator: "|").map { $0.trimmingCharacters(in: .whitespaces) }
            return [cells[0]] + cells.dropFirst(2)
        }
        let applied = NodeMode.allCases.map { mode in
            ["`\(mode.rawValue)`"] + NodeMode.Activity.allCases.map { mode.allows($0) ? "yes" : "no" }
        }
        #expect(shown == applied)
    }

    @Test("A mode that allows an activity also allows those that it builds on", arguments: NodeMode.allCases)
    func ordered(mode: NodeMode) {
        let needs: [(NodeMode.Activity, NodeMode.Activity)] = [
            (.decide, .coordinate), (.coordinate, .write), (.write, .read), (.deleteByAge, .delete),
        ]
        for (activity, needed) in needs { #expect(!mode.allows(activity) || mode.allows(needed), "\(activity)") }
    }

    @Test("In several modes, a node may do what all of them allow, and shows the first")
    func combined() {
        var world = NodeWorld()
        for bits in 0..<1 << NodeMode.switchable.count {
            let modes = NodeMode.switchable.enumerated().filter { bits >> $0.offset & 1 == 1 }.map(\.element)
            world.tamper(0) { core in
                for mode in modes { mode.set(true, &core.engine) }
                let (shown, isWritable) = (core.engine.kernel.mode, (try? core.engine.kernel.checkWritable()) != nil)
                let allowed = NodeMode.Activity.allCases.filter { core.engine.kernel.allows($0) }
                for mode in modes { mode.set(false, &core.engine) }
                #expect(shown == modes.first ?? .active)
                #expect(
                    allowed == NodeMode.Activity.allCases.filter { wanted in modes.allSatisfy { $0.allows(wanted) } })
                #expect(isWritable == allowed.contains(.write))
            }
        }
    }

    @Test("An event that has expired while the node was stale is deleted as soon as that mode ends")
    func expiry() throws {
        var world = NodeWorld()
        try #require(world.send(0, .put("/api/retention/news"), #"{"max_age_ms":1000}"#).status < 300)
        let read = Request.get("/api/events/\(world.publish(0, "news"))")
        world.tamper(0) { NodeMode.stale.set(true, &$0.engine) }
        world.tick(0, afterMs: 1_500)
        #expect(world.send(0, read).status == 200)
        world.tamper(0) { NodeMode.stale.set(false, &$0.engine) }
        world.run(milliseconds: 1)
        world.tick(0, afterMs: 100)
        #expect(world.send(0, read).status == 404)
    }

    @Test(
        "The core runs only the background work that the mode allows, and the rest once the mode has ended",
        arguments: [
            (NodeMode.catchingUp, [String]()), (.removed, ["index", "index a", "serve"]),
            (.stale, ["index", "index a", "record", "serve"]), (.safe, ["index", "index a", "record", "serve"]),
        ])
    func background(mode: NodeMode, allowed: [String]) {
        var world = NodeWorld(router: .adding(Probe.self))
        world.tamper(0) { mode.set(true, &$0.engine) }
        world.put(DocumentKind.probe.name("a"), [.create], at: 0)
        world.tick(0, afterMs: 1)
        #expect(world.nodes[0].core[Probe.self].ran.sorted() == allowed)
        #expect(world.nodes[0].core.services.wake.map { $0 > world.now } ?? true, "forbidden work is never due")
        #expect(world.send(0, .get("/health")).object["mode"] as? String == mode.rawValue)

        world.tamper(0) { mode.set(false, &$0.engine) }
        world.tick(0, afterMs: 1)
        let all = ["decide", "decide a", "index", "index a", "record", "serve"]
        #expect(world.nodes[0].core[Probe.self].ran.sorted() == all)
    }
}
